//! A client of qemu's debugger stub for x86-64 guests (GDB manual, "Remote Serial Protocol").

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

/// qemu's packets hold 4096 characters, two for each byte.
const CHUNK: usize = 2000;

const TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registers {
    /// `rip`.
    pub instruction: u64,
    /// `rsp`.
    pub stack: u64,
}

/// A stopped machine. Addresses are virtual, of the process that was running.
#[derive(Debug)]
pub struct Debugger(BufReader<UnixStream>);

impl Debugger {
    /// The options that make qemu listen at `socket`.
    pub fn options(socket: &Path) -> [String; 2] {
        ["-gdb".to_owned(), format!("unix:{},server=on,wait=off", socket.display())]
    }

    /// Stops the machine.
    pub fn attach(socket: &Path) -> Result<Self> {
        let stream = UnixStream::connect(socket).with_context(|| socket.display().to_string())?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut debugger = Self(BufReader::new(stream));
        debugger.answer()?;
        Ok(debugger)
    }

    /// Resumes the VM.
    pub fn detach(mut self) -> Result<()> {
        self.order("D")
    }

    /// Reads `length` bytes of memory.
    pub fn read(&mut self, address: u64, length: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        for offset in (0..length).step_by(CHUNK) {
            let request =
                format!("m{:x},{:x}", address + offset as u64, CHUNK.min(length - offset));
            bytes.extend(decode(&self.ask(&request)?).context(request)?);
        }
        Ok(bytes)
    }

    /// Writes one byte of memory.
    pub fn write(&mut self, address: u64, byte: u8) -> Result<()> {
        self.order(&format!("M{address:x},1:{byte:02x}"))
    }

    /// Runs until the instruction at `address` is next.
    pub fn run_to(&mut self, address: u64) -> Result<Registers> {
        self.order(&format!("Z0,{address:x},1"))?;
        self.ask("c")?;
        self.order(&format!("z0,{address:x},1"))?;
        self.registers()
    }

    /// Runs one instruction, without interrupts.
    pub fn step(&mut self) -> Result<Registers> {
        self.ask("s")?;
        self.registers()
    }

    fn registers(&mut self) -> Result<Registers> {
        const RSP: usize = 7;
        const RIP: usize = 16;
        let bytes = decode(&self.ask("g")?).context("the registers")?;
        let words = bytes.as_chunks().0;
        let register = |number| words.get(number).copied().map(u64::from_le_bytes);
        let (stack, instruction) = register(RSP).zip(register(RIP)).context("too few registers")?;
        Ok(Registers { instruction, stack })
    }

    fn order(&mut self, request: &str) -> Result<()> {
        let answer = self.ask(request)?;
        ensure!(answer == "OK", "qemu answered {answer:?} to {request}");
        Ok(())
    }

    fn ask(&mut self, request: &str) -> Result<String> {
        let checksum = request.bytes().fold(0, u8::wrapping_add);
        self.0.get_mut().write_all(format!("${request}#{checksum:02x}").as_bytes())?;
        self.answer().with_context(|| format!("asking qemu {request}"))
    }

    /// Acknowledgements and the last packet's checksum come first, and are skipped.
    fn answer(&mut self) -> Result<String> {
        let mut packet = Vec::new();
        self.0.skip_until(b'$')?;
        self.0.read_until(b'#', &mut packet)?;
        ensure!(packet.pop() == Some(b'#'), "the machine has ended");
        Ok(String::from_utf8(packet)?)
    }
}

/// An error is `E` and two digits, so its length is odd.
fn decode(hex: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    (0..hex.len()).step_by(2).map(byte).collect()
}
