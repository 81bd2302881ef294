//! An HTTP server and keep-alive clients that do little, so that the proxy's share of the time is large.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Host, TIMEOUT};

const CONNECTIONS: usize = 8;

const REQUEST: &str =
    "GET /index.html HTTP/1.1\r\nHost: bench\r\nUser-Agent: bench\r\nAccept: */*\r\n\r\n";
const HEAD: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 16\r\n\r\n";
const BODY: &str = "0123456789abcdef";

/// Its threads end with the benchmark's process.
pub(super) fn start_server(host: &Host) -> Result<SocketAddr> {
    let listener = host.in_net(|| Ok(TcpListener::bind((host.v4(), 0))?))?;
    let address = listener.local_addr()?;

    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || serve(&stream));
        }
    });
    Ok(address)
}

fn serve(mut stream: &TcpStream) -> io::Result<()> {
    let response = [HEAD, BODY].concat();
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    loop {
        read_head(&mut reader, &mut head)?;
        stream.write_all(response.as_bytes())?;
    }
}

/// Returns how many requests were answered in that time.
pub(super) fn requests(client: &Host, target: SocketAddr, time: Duration) -> Result<usize> {
    let mut streams = Vec::new();
    for _ in 0..CONNECTIONS {
        streams.push(client.in_net(|| Ok(TcpStream::connect(target)?))?);
    }

    let end = Instant::now() + time;
    thread::scope(|scope| {
        let mut workers = Vec::new();
        for stream in &streams {
            workers.push(scope.spawn(move || ask_until(stream, end)));
        }
        workers.into_iter().map(|worker| worker.join().expect("a client does not panic")).sum()
    })
}

fn ask_until(mut stream: &TcpStream, end: Instant) -> Result<usize> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    let mut body = [0; BODY.len()];

    let mut count = 0;
    while Instant::now() < end {
        stream.write_all(REQUEST.as_bytes())?;
        read_head(&mut reader, &mut head)?;
        ensure!(head.starts_with("HTTP/1.1 200"), "unexpected response: {head}");

        reader.read_exact(&mut body)?;
        ensure!(body == BODY.as_bytes(), "unexpected body after: {head}");
        count += 1;
    }
    Ok(count)
}

fn read_head(reader: &mut BufReader<&TcpStream>, head: &mut String) -> io::Result<()> {
    head.clear();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}
