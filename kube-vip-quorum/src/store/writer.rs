//! The log writer thread. It runs writes in order and syncs each before reporting completion.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use super::files::{Files, StoreError, io_error};
use super::{LOG, record};

/// Callback that runs once a write is synced or has failed.
pub(super) type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

enum Job {
    /// Payloads to append.
    Append(Vec<Vec<u8>>, Callback),
    /// Payloads that replace the whole file.
    Replace(Vec<Vec<u8>>, Callback),
}

/// Handle to the writer thread.
#[derive(Clone, Debug)]
pub(super) struct Writer {
    thread: Arc<Thread>,
    failure: Arc<Mutex<Option<String>>>,
}

/// Stops and joins the writer thread on drop, because the thread holds the directory lock.
#[derive(Debug)]
struct Thread {
    jobs: Option<mpsc::Sender<Job>>,
    handle: Option<JoinHandle<()>>,
}

impl Drop for Thread {
    fn drop(&mut self) {
        // Closing the channel makes the thread exit once it has done the queued jobs.
        drop(self.jobs.take());
        if let Some(handle) = self.handle.take() {
            let _ = handle.join();
        }
    }
}

impl Writer {
    /// Opens the log file and starts the thread that writes to it. The file is first truncated to `length` bytes, which
    /// hold its `record_count` valid records.
    pub(super) fn open(
        files: &Arc<Files>,
        length: u64,
        record_count: u32,
    ) -> Result<Self, StoreError> {
        let path = files.path(LOG);
        let mut file = File::options().write(true).open(&path).map_err(io_error("open", &path))?;
        file.set_len(length).map_err(io_error("truncate", &path))?;
        file.seek(SeekFrom::Start(length)).map_err(io_error("write", &path))?;
        file.sync_all().map_err(io_error("sync", &path))?;

        let (jobs, queue) = mpsc::channel();
        let failure = Arc::new(Mutex::new(None));
        let worker =
            Worker { files: Arc::clone(files), file, record_count, failure: Arc::clone(&failure) };
        let handle = thread::Builder::new()
            .name("kube-vip-log".to_owned())
            .spawn(move || worker.run(&queue))
            .map_err(io_error("start the writer thread", &path))?;

        let thread = Thread { jobs: Some(jobs), handle: Some(handle) };
        Ok(Self { thread: Arc::new(thread), failure })
    }

    pub(super) fn append(&self, payloads: Vec<Vec<u8>>, callback: Callback) {
        self.send(Job::Append(payloads, callback));
    }

    pub(super) fn replace(&self, payloads: Vec<Vec<u8>>, callback: Callback) {
        self.send(Job::Replace(payloads, callback));
    }

    /// Waits for pending writes and rejects further ones.
    pub(super) fn close(&self) {
        // Jobs run in order, so an empty one completes only after all pending writes.
        let (sender, flushed) = mpsc::channel();
        self.append(Vec::new(), Box::new(move |_| sender.send(()).unwrap_or_default()));
        let _ = flushed.recv();

        // The writer thread refuses all jobs once a failure is set.
        let mut failure = self.failure.lock();
        failure.get_or_insert_with(|| "the state directory has been closed".to_owned());
    }

    /// The error that stopped the writer, if any.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Queues a job for the writer thread. If that has stopped, the job's callback gets an error at once.
    fn send(&self, job: Job) {
        let unsent = match &self.thread.jobs {
            Some(jobs) => jobs.send(job).err().map(|mpsc::SendError(job)| job),
            None => Some(job),
        };
        if let Some(Job::Append(_, callback) | Job::Replace(_, callback)) = unsent {
            callback(Err(io::Error::other("the Raft log writer has stopped")));
        }
    }
}

struct Worker {
    files: Arc<Files>,
    file: File,
    record_count: u32,
    failure: Arc<Mutex<Option<String>>>,
}

impl Worker {
    /// The writer thread's loop: runs each job in order, and passes the result to its callback.
    fn run(mut self, jobs: &mpsc::Receiver<Job>) {
        while let Ok(job) = jobs.recv() {
            let (result, callback) = match job {
                Job::Append(payloads, callback) => (self.append(&payloads), callback),
                Job::Replace(payloads, callback) => (self.replace(&payloads), callback),
            };
            callback(result.map_err(|error| io::Error::other(error.to_string())));
        }
    }

    /// Fails if an earlier write failed. The kernel may have dropped its dirty pages, so a later successful `fsync`
    /// would prove nothing.
    fn check_not_failed(&self) -> io::Result<()> {
        match &*self.failure.lock() {
            Some(failure) => Err(io::Error::other(failure.clone())),
            None => Ok(()),
        }
    }

    /// Records a write error, so that all later writes fail too, and returns it as an I/O error.
    fn record_failure(&self, error: &StoreError) -> io::Error {
        let text = error.to_string();
        *self.failure.lock() = Some(text.clone());
        io::Error::other(text)
    }

    /// Appends records to the log file, and waits until they are on disk.
    fn append(&mut self, payloads: &[Vec<u8>]) -> io::Result<()> {
        self.check_not_failed()?;

        let bytes = encode_all(self.record_count, payloads);
        let path = self.files.path(LOG);
        let written = self.file.write_all(&bytes).map_err(io_error("write", &path));
        let synced = written.and_then(|()| self.file.sync_data().map_err(io_error("sync", &path)));
        synced.map_err(|error| self.record_failure(&error))?;
        self.record_count += payloads.len() as u32;
        Ok(())
    }

    /// Atomically replaces the log file with one that has these records.
    fn replace(&mut self, payloads: &[Vec<u8>]) -> io::Result<()> {
        self.check_not_failed()?;

        let bytes = encode_all(/* first_number */ 0, payloads);
        let replaced = self.files.replace(LOG, &bytes);
        self.file = replaced.map_err(|error| self.record_failure(&error))?;
        self.record_count = payloads.len() as u32;
        Ok(())
    }
}

/// Encodes payloads as consecutive records.
fn encode_all(first_number: u32, payloads: &[Vec<u8>]) -> Vec<u8> {
    let numbered = (first_number..).zip(payloads);
    numbered.flat_map(|(number, payload)| record::encode(number, payload)).collect()
}
