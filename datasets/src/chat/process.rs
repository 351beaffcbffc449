//! The process in which a template runs. The kernel limits its memory and its time, so the limits hold whatever the template does.
//!
//! Every program that links this crate can be such a process: started under the name [`NAME`], it serves before its `main` runs.
//! A request and its answer are one line of JSON each, on the standard input and output.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;

use super::outcome::ChatError;
use super::requests::{Request, Server, failed};

const NAME: &CStr = c"murmur-template";
/// The memory that a template may take beyond that of its program. The longest sequence has about 4 MB of text.
const MAX_MIB: u64 = 256;
/// The processor time for one request. Today's templates take less than a millisecond.
const MAX_SECS: i64 = 20;

static PROGRAM: OnceLock<File> = OnceLock::new();

/// Names the program in which templates run, in place of the present one. It must be of the same build, and link this crate.
/// A program without libtorch starts a hundred times sooner. The file stays open, so an update of the program does no harm.
///
/// This function is internal: only Murmur's own crates may use it, and any release may change it.
pub fn run_templates_in(program: File) {
    PROGRAM.get_or_init(|| program);
}

#[derive(Debug)]
pub(super) struct Process(Mutex<Pipes>);

#[derive(Debug)]
struct Pipes {
    child: Child,
    requests: ChildStdin,
    answers: BufReader<ChildStdout>,
}

impl Process {
    pub fn start() -> Result<Self, ChatError> {
        let program = match PROGRAM.get() {
            Some(file) => format!("/proc/self/fd/{}", file.as_raw_fd()),
            None => "/proc/self/exe".to_owned(),
        };
        let mut command = Command::new(program);
        command.arg0(&*NAME.to_string_lossy());
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let cannot_start = |error: io::Error| failed(format!("its process cannot start: {error}"));
        let mut child = command.spawn().map_err(cannot_start)?;
        let pipes = child.stdin.take().zip(child.stdout.take().map(BufReader::new));
        let (requests, answers) = pipes.ok_or_else(|| cannot_start(io::ErrorKind::BrokenPipe.into()))?;
        Ok(Self(Mutex::new(Pipes {
            child,
            requests,
            answers,
        })))
    }

    /// Returns the answer to a request. Once the process has exceeded a limit, every request fails with that reason.
    pub fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T, ChatError> {
        let mut pipes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (request, mut answer) = (serde_json::to_string(request).map_err(failed)? + "\n", String::new());
        let sent = pipes.requests.write_all(request.as_bytes());
        if sent.and_then(|()| pipes.answers.read_line(&mut answer)).is_ok() && answer.ends_with('\n') {
            return serde_json::from_str(&answer).map_err(failed)?;
        }
        let status = pipes.end().map_err(failed)?;
        Err(failed(match status.signal() {
            Some(libc::SIGPROF) => format!("it computes for more than {MAX_SECS} seconds on one conversation"),
            Some(libc::SIGABRT) => format!("it needs more than {MAX_MIB} MiB of memory for one conversation"),
            Some(libc::SIGSEGV) => "it nests its values too deeply".to_owned(),
            _ => format!("its process has ended ({status})"),
        }))
    }
}

impl Pipes {
    fn end(&mut self) -> io::Result<std::process::ExitStatus> {
        self.child.kill().and_then(|()| self.child.wait())
    }
}

impl Drop for Pipes {
    fn drop(&mut self) {
        // A process that cannot be killed ends with its input.
        let _ = self.end();
    }
}

#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = serve_if_asked;

extern "C" fn serve_if_asked() {
    if (std::env::args_os().next()).is_some_and(|name| name.as_encoded_bytes() == NAME.to_bytes()) {
        let has_served = std::panic::catch_unwind(serve).is_ok_and(|served| served.is_ok());
        std::process::exit(i32::from(!has_served));
    }
}

/// Answers requests until the input ends.
fn serve() -> io::Result<()> {
    // SAFETY: `signal` takes plain numbers, and `prctl` only reads the name, which ends with a zero.
    unsafe {
        // A terminal and systemd signal all processes of a program, which may still need its template while it stops.
        libc::signal(libc::SIGINT, libc::SIG_IGN);
        libc::signal(libc::SIGTERM, libc::SIG_IGN);
        libc::prctl(libc::PR_SET_NAME, NAME.as_ptr());
    }
    limit(Resource::Core, 0)?;
    limit(Resource::As, mapped_bytes()? + (MAX_MIB << 20))?;
    let mut server = Server::default();
    for request in io::stdin().lines() {
        restart_timer()?;
        let answer = server.answer(&request?);
        let answer = answer.or_else(|error| serde_json::to_string(&Err::<(), _>(error)))?;
        io::stdout().write_all((answer + "\n").as_bytes())?;
    }
    Ok(())
}

fn limit(resource: Resource, most: u64) -> io::Result<()> {
    let most = Some(getrlimit(resource).current.map_or(most, |given| given.min(most)));
    Ok(setrlimit(
        resource,
        Rlimit {
            current: most,
            maximum: most,
        },
    )?)
}

fn mapped_bytes() -> io::Result<u64> {
    let sizes = std::fs::read_to_string("/proc/self/statm")?;
    let pages: u64 = sizes
        .split(' ')
        .next()
        .unwrap_or_default()
        .parse()
        .map_err(io::Error::other)?;
    // SAFETY: `sysconf` takes a plain number.
    Ok(pages * unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64)
}

/// Lets `SIGPROF` end this process after [`MAX_SECS`] more of processor time.
fn restart_timer() -> io::Result<()> {
    let seconds = |tv_sec| libc::timeval { tv_sec, tv_usec: 0 };
    let timer = libc::itimerval {
        it_interval: seconds(0),
        it_value: seconds(MAX_SECS),
    };
    // SAFETY: `setitimer` only reads `timer`, and the place for the old timer may be null.
    match unsafe { libc::setitimer(libc::ITIMER_PROF, &raw const timer, std::ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
