//! Starts the process that runs a graph, asks it, and ends it if it fails or takes too long. [`crate::sandbox`] is the other side.

use std::ffi::OsString;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytemuck::Pod;
use tch::{Device, TchError};

use super::checked::Graph;
use super::format::shown;
use super::outline::Outline;
use super::wire::{self, Request};
use crate::placement::Placement;

/// The argument that makes a program a sandbox.
pub(crate) const ARGUMENT: &str = "--serve-as-sandbox";
/// Every error of a sandbox begins with these words. The graph's author may have chosen the rest.
pub const FAILURE: &str = "the model's graph failed";
pub const FAILURE_ON_GPU: &str = "the model's graph failed on the GPU";
/// Bytes that are kept of the end of a sandbox's standard error. A stack trace of libtorch must fit behind its message.
const KEPT_OUTPUT: usize = 64 << 10;
/// The environment variables that the sandbox gets begin with these words. Others may hold tickets and tokens.
const VARIABLES: [&str; 14] = [
    "LD_",
    "CUDA_",
    "CUBLAS_",
    "CUDNN_",
    "NVIDIA_",
    "PYTORCH_",
    "ATEN_",
    "MKL_",
    "ONEDNN_",
    "DNNL_",
    "OMP_",
    "GOMP_",
    "MALLOC_",
    "SIMULATED_GPU_",
];

/// The place in which a graph runs, and its limits.
#[derive(Clone, Debug)]
pub struct Sandbox {
    /// A program that begins with [`serve_if_asked`](crate::sandbox::serve_if_asked). By default, the one that runs now.
    pub program: PathBuf,
    pub device: Device,
    pub threads: usize,
    /// Bytes of main memory that the process may allocate.
    pub memory: u64,
    /// The longest time for one step.
    pub patience: Duration,
    /// If false, the process may use files and the network.
    pub is_confined: bool,
    /// The whole environment of the process. By default, this process's variables for libtorch and its libraries.
    pub variables: Vec<(OsString, OsString)>,
    is_streamed: bool,
    recompute: bool,
}

impl Sandbox {
    /// Returns limits that leave a slow machine ample room for steps of so many sequences.
    pub fn new(outline: &Outline, sequences: usize, device: Device, threads: usize) -> Self {
        let (params, passes) = (
            outline.param_count() as f64,
            sequences.div_ceil(outline.micro_batch) as f64,
        );
        let tokens = passes * (outline.micro_batch * outline.seq_len) as f64;
        // Muon takes about 20,000 operations for a parameter. The slow machine does a billion a second, and moves 10 MB.
        let flops = outline.flops_per_token as f64 * tokens + 2e4 * params;
        let secs = 60.0 + flops / 1e9 + (passes * outline.working_bytes as f64 + outline.bytes as f64) / 1e7;
        // Parameters, gradient, optimizer state and their copies take up to 32 bytes for a parameter.
        let tensors = 32.0 * params + 2.0 * outline.bytes as f64 + 3.0 * outline.working_bytes as f64;
        let libraries = if device.is_cuda() { 16 << 30 } else { 1 << 30 };
        let is_passed = |name: &OsString| VARIABLES.iter().any(|start| name.to_string_lossy().starts_with(start));
        Self {
            // Unlike the program's path, this name still works after an update has replaced the file.
            program: PathBuf::from("/proc/self/exe"),
            device,
            threads,
            memory: (tensors as u64).saturating_add(libraries + threads as u64 * (32 << 20)),
            patience: Duration::from_secs_f64(secs.min(1e7)),
            is_confined: true,
            variables: std::env::vars_os().filter(|(name, _)| is_passed(name)).collect(),
            is_streamed: false,
            recompute: false,
        }
    }

    /// Lets the graph run on the placement's first device, and recompute or stream if the placement does.
    #[must_use]
    pub fn with_placement(self, placement: &Placement) -> Self {
        Self {
            device: placement.device(),
            is_streamed: placement.is_streamed(),
            recompute: placement.recomputes(),
            ..self
        }
    }
}

/// The connection to a running sandbox. Reads and writes fail after the deadline.
pub(crate) struct Link {
    stream: UnixStream,
    deadline: Instant,
    child: Child,
    /// The thread that reads the process's standard error, and returns its [`last_words`].
    listener: Option<JoinHandle<Option<String>>>,
}

/// Reads a process's standard error to its end, and returns the last line that is no part of a stack trace. The loader, the
/// driver and C++ report fatal errors only there.
fn last_words(mut output: impl Read) -> Option<String> {
    let mut kept = Vec::new();
    while (&mut output)
        .take(KEPT_OUTPUT as u64)
        .read_to_end(&mut kept)
        .is_ok_and(|read| read > 0)
    {
        kept.drain(..kept.len().saturating_sub(KEPT_OUTPUT));
    }
    let is_trace = |line: &str| {
        ["frame #", "Exception raised from", "note: "]
            .iter()
            .any(|start| line.starts_with(start))
    };
    let text = String::from_utf8_lossy(&kept);
    text.lines()
        .map(str::trim)
        .rfind(|line| !line.is_empty() && !is_trace(line))
        .map(shown)
}

impl Link {
    fn time_left(&self) -> io::Result<Option<Duration>> {
        match self.deadline.saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(ErrorKind::TimedOut.into()),
            left => Ok(Some(left)),
        }
    }

    fn request<T: Pod>(&mut self, request: &Request, data: &[T], patience: Duration) -> io::Result<()> {
        self.deadline = Instant::now() + patience;
        wire::send(self, &serde_json::to_vec(request)?)?;
        wire::send(self, data)
    }

    fn tell<T: Pod>(&mut self, request: &Request, data: &[T], patience: Duration) -> io::Result<()> {
        self.request(request, data, patience)?;
        wire::receive_into::<u8>(self, &mut [])
    }
}

impl Read for Link {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(self.time_left()?)?;
        self.stream.read(buffer)
    }
}

impl Write for Link {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(self.time_left()?)?;
        self.stream.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // Both calls fail only if the process is gone already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A graph in a sandbox. After a failure, the next [`Self::load`] starts another process.
pub(crate) struct Worker {
    graph: Arc<Graph>,
    sandbox: Sandbox,
    link: Option<Link>,
    /// Whether the process has the model's present parameters.
    pub(crate) is_loaded: bool,
}

impl Worker {
    pub(crate) fn start(graph: Arc<Graph>, sandbox: Sandbox) -> Result<Self, TchError> {
        let mut worker = Self {
            graph,
            sandbox,
            link: None,
            is_loaded: false,
        };
        worker.spawn().map_err(|error| worker.fail(&error))?;
        Ok(worker)
    }

    fn spawn(&mut self) -> io::Result<()> {
        let (stream, theirs) = UnixStream::pair()?;
        // In a group of its own, the process gets no Ctrl-C, which would look like a failure of the graph.
        let child = Command::new(&self.sandbox.program)
            .arg0("murmur-sandbox")
            .arg(ARGUMENT)
            .env_clear()
            .envs(self.sandbox.variables.iter().cloned())
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(|error| io::Error::other(format!("its process cannot start: {error}")))?;
        let (sandbox, deadline) = (&self.sandbox, Instant::now());
        let link = self.link.insert(Link {
            stream,
            deadline,
            child,
            listener: None,
        });
        let output = link.child.stderr.take();
        link.listener = Some(std::thread::Builder::new().spawn(move || last_words(output?))?);
        let start = Request::Start {
            gpu: if let Device::Cuda(index) = sandbox.device {
                Some(index)
            } else {
                None
            },
            threads: sandbox.threads,
            memory: sandbox.memory,
            is_confined: sandbox.is_confined,
            is_deterministic: crate::device::is_deterministic() && self.graph.can_be_deterministic(),
        };
        // Libraries load slowly from the shared disk of a cluster.
        let patience = sandbox.patience.max(Duration::from_secs(600));
        link.tell::<u8>(&start, &[], patience)?;
        let graph = Request::Graph {
            has_choices: self.graph.outline().has_choices,
            is_streamed: sandbox.is_streamed,
            recompute: sandbox.recompute,
            rounds_as_pytorch: super::linear::rounds_as_pytorch(),
        };
        link.tell(&graph, self.graph.bytes(), patience)
    }

    /// Makes sure that a process runs, and has the parameters.
    pub(crate) fn load(&mut self, params: &[f32]) -> Result<(), TchError> {
        let is_running = |link: &mut Link| matches!(link.child.try_wait(), Ok(None));
        if !self.link.as_mut().is_some_and(is_running) {
            (self.link, self.is_loaded) = (None, false);
            self.spawn().map_err(|error| self.fail(&error))?;
        }
        if !self.is_loaded {
            self.ask(&Request::Load, params, |link| wire::receive_into::<u8>(link, &mut []))?;
            self.is_loaded = true;
        }
        Ok(())
    }

    /// Sends a request, and lets `read` take the answer.
    pub(crate) fn ask<T: Pod, R>(
        &mut self,
        request: &Request,
        data: &[T],
        read: impl FnOnce(&mut Link) -> io::Result<R>,
    ) -> Result<R, TchError> {
        let answer = self
            .link
            .as_mut()
            .ok_or(ErrorKind::NotConnected.into())
            .and_then(|link| {
                link.request(request, data, self.sandbox.patience)?;
                read(link)
            });
        answer.map_err(|error| self.fail(&error))
    }

    /// Ends the process, and explains the error.
    fn fail(&mut self, error: &io::Error) -> TchError {
        self.is_loaded = false;
        let end = self.link.take().and_then(|mut link| {
            // A process that has ended by itself keeps its status.
            let _ = link.child.kill();
            let status = link.child.wait().ok()?;
            Some((status, link.listener.take().and_then(|listener| listener.join().ok()?)))
        });
        let why = match (error.kind(), end) {
            (ErrorKind::TimedOut | ErrorKind::WouldBlock, _) => {
                format!("a step did not end within {:.0} s", self.sandbox.patience.as_secs_f64())
            }
            (ErrorKind::Other, _) | (_, None) => error.to_string(),
            (_, Some((status, None))) => format!("its process crashed or ran out of memory ({status})"),
            (_, Some((status, Some(words)))) => {
                format!("its process ended ({status}), and its last message was: {words}")
            }
        };
        let failure = if self.sandbox.device.is_cuda() {
            FAILURE_ON_GPU
        } else {
            FAILURE
        };
        TchError::Torch(format!("{failure}: {why}"))
    }
}
