//! Network namespaces for the tests that need root: hosts with cables between them, on one machine.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{Command, Stdio};

use super::Running;

/// Runs `ip ARGS`, which must succeed.
pub fn ip(args: &str) {
    let output = Command::new("ip").args(args.split(' ')).output().unwrap();
    assert!(
        output.status.success(),
        "ip {args}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Network namespaces, which are deleted when this value is dropped.
pub struct Namespaces {
    prefix: String,
    made: Vec<String>,
}

impl Namespaces {
    /// Creates an empty set. `mark` keeps the names of different tests in one process apart.
    pub fn new(mark: &str) -> Self {
        let prefix = format!("mm{}{mark}", std::process::id());
        Self {
            prefix,
            made: Vec::new(),
        }
    }

    /// Returns the full name of the namespace `name`.
    pub fn of(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Creates a namespace and returns its full name.
    pub fn add(&mut self, name: &str) -> String {
        let full = self.of(name);
        ip(&format!("netns add {full}"));
        self.made.push(full.clone());
        ip(&format!("-n {full} link set lo up"));
        full
    }

    /// Creates a switch: a namespace with a bridge.
    pub fn add_switch(&mut self, name: &str) {
        let switch = self.add(name);
        ip(&format!("-n {switch} link add br0 type bridge"));
        ip(&format!("-n {switch} link set br0 up"));
    }

    /// Connects a host's device `dev` to a switch, and gives the device this address.
    pub fn plug(&self, host: &str, dev: &str, address: &str, switch: &str) {
        let (at, on) = (self.of(host), self.of(switch));
        ip(&format!("-n {at} link add {dev} type veth peer name {host} netns {on}"));
        ip(&format!("-n {at} addr add {address} dev {dev}"));
        ip(&format!("-n {at} link set dev {dev} up"));
        ip(&format!("-n {on} link set dev {host} master br0"));
        ip(&format!("-n {on} link set dev {host} up"));
    }

    /// Limits the line between a host's `eth0` and its switch to 20 Mbit/s in each direction, with a short queue.
    pub fn slow_down(&self, host: &str, switch: &str) {
        for (at, dev) in [(host, "eth0"), (switch, host)] {
            let at = self.of(at);
            ip(&format!(
                "netns exec {at} tc qdisc add dev {dev} root tbf rate 20mbit burst 16kb limit 48kb"
            ));
        }
    }

    /// From now on, a host loses one in fifty incoming UDP packets.
    pub fn lose_packets(&self, host: &str) {
        let script = "nft add table inet loss && \
            nft 'add chain inet loss in { type filter hook input priority 0 ; }' && \
            nft add rule inet loss in ip protocol udp numgen random mod 50 '<' 1 drop";
        let (done, words) = self.sh(host, script);
        assert!(done, "{words}");
    }

    /// Runs a shell command in a namespace. Returns whether it succeeded, and its output.
    pub fn sh(&self, host: &str, script: &str) -> (bool, String) {
        let args = ["netns", "exec", &self.of(host), "bash", "-c", script];
        let output = Command::new("ip").args(args).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&text).into_owned())
    }

    /// Moves the calling thread into a host's namespace.
    pub fn enter(full_name: &str) {
        let namespace = fs::File::open(format!("/run/netns/{full_name}")).unwrap();
        // SAFETY: the call takes an open descriptor and a number, and changes only this thread's network.
        assert_eq!(unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) }, 0);
    }

    /// Starts `murmur ARGS` in a host's namespace, with its output in `HOST.log`.
    pub fn murmur(&self, home: &Path, host: &str, args: &[&str]) -> Running {
        self.murmur_with(home, host, args, &[])
    }

    /// Does the same as [`Namespaces::murmur`] with further environment variables.
    pub fn murmur_with(&self, home: &Path, host: &str, args: &[&str], variables: &[(&str, &str)]) -> Running {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(home.join(format!("{host}.log")))
            .unwrap();
        let child = Command::new("ip")
            .args(["netns", "exec", &self.of(host), env!("CARGO_BIN_EXE_murmur")])
            .args(args)
            .envs(variables.iter().copied())
            .current_dir(home)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        Running(child.unwrap())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for name in &self.made {
            let _ = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}
