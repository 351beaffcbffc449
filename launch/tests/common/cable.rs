//! A long cable between two network namespaces. Threads delay its frames, since not every kernel has `netem`.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::netns::{Namespaces, ip};

/// Carries frames until it is dropped.
pub struct Cable {
    _is_plugged: Arc<()>,
}

impl Cable {
    /// Connects a host's `eth0` to a switch, as [`Namespaces::plug`] does. Each frame takes `delay`, and up to `jitter`
    /// more, in each direction.
    pub fn plug(net: &Namespaces, host: &str, address: &str, switch: &str, delay: Duration, jitter: Duration) -> Self {
        let (at, on) = (net.of(host), net.of(switch));
        let ends = [tap(&at, "eth0"), tap(&on, host)];
        ip(&format!("-n {at} addr add {address} dev eth0"));
        ip(&format!("-n {at} link set dev eth0 up"));
        ip(&format!("-n {on} link set dev {host} master br0 up"));
        let is_plugged = Arc::new(());
        for [from, to] in [[0, 1], [1, 0]] {
            let [from, to] = [from, to].map(|end| ends[end].try_clone().unwrap());
            let plugged = Arc::downgrade(&is_plugged);
            thread::spawn(move || carry(from, to, delay, jitter, || plugged.strong_count() > 0));
        }
        Self {
            _is_plugged: is_plugged,
        }
    }
}

/// Creates a network device whose frames are read from the returned file, and written to it.
fn tap(namespace: &str, name: &str) -> File {
    let create = || {
        Namespaces::enter(namespace);
        let file = File::options().read(true).write(true).open("/dev/net/tun").unwrap();
        // SAFETY: `ifreq` consists of numbers and a pointer, so all of its bytes may be zero.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
            *place = byte as libc::c_char;
        }
        request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short;
        // SAFETY: the call reads and writes one `ifreq`, which lives until it returns.
        let created = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
        assert_eq!(created, 0);
        file
    };
    thread::scope(|scope| scope.spawn(create).join().unwrap())
}

/// Passes frames on in their order, each after its delay.
fn carry(mut from: File, mut to: File, delay: Duration, jitter: Duration, is_plugged: impl Fn() -> bool) {
    let (mut frames, mut frame) = (VecDeque::<(Instant, Vec<u8>)>::new(), [0; 2048]);
    while is_plugged() {
        while frames.front().is_some_and(|(due, _)| *due <= Instant::now()) {
            // A device that is down loses the frame.
            let _ = to.write(&frames.pop_front().unwrap().1);
        }
        let wait = frames
            .front()
            .map_or(delay, |(due, _)| due.saturating_duration_since(Instant::now()));
        let mut readable = libc::pollfd {
            fd: from.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        };
        // SAFETY: the pointer is valid for one `pollfd`, and the call does not keep it.
        if unsafe { libc::poll(&raw mut readable, 1, wait.as_millis() as i32 + 1) } > 0 {
            let Ok(len) = from.read(&mut frame) else { return };
            frames.push_back((
                Instant::now() + delay + jitter.mul_f64(rand::random()),
                frame[..len].to_vec(),
            ));
        }
    }
}
