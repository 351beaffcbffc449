//! Starts llama.cpp's server or Ollama on this machine, with the export in the folder `out`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

use crate::common::{stderr, until};

pub struct Server {
    process: Child,
    address: String,
}

impl Server {
    pub fn llama_cpp(home: &Path) -> Self {
        let address = free_address();
        let (host, port) = address.split_once(':').unwrap();
        let mut command = alone(home, "llama-server");
        command.args(["-m", "out/model.gguf", "--host", host, "--port", port]);
        command.args(["--threads", "1", "--parallel", "1", "--no-warmup"]);
        Self::start(home, command, address, "/health")
    }

    /// Ollama gets the model under the name `tiny`.
    pub fn ollama(home: &Path) -> Self {
        let address = free_address();
        let ollama = |args: &[&str]| {
            let mut command = alone(home, "ollama");
            command
                .args(args)
                .env("OLLAMA_HOST", &address)
                .env("OLLAMA_NO_CLOUD", "1");
            command
        };
        let server = Self::start(home, ollama(&["serve"]), address.clone(), "/api/version");
        let created = ollama(&["create", "tiny", "-f", "out/Modelfile"]).output().unwrap();
        assert!(created.status.success(), "{}", stderr(&created));
        server
    }

    fn start(home: &Path, mut command: Command, address: String, probe: &str) -> Self {
        let path = home.join("server.log");
        let log = File::create(&path).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log).process_group(0);
        let process = command.spawn().unwrap();
        let server = Self { process, address };
        until(home, "the server answers", 60, || {
            let text = fs::read_to_string(&path).unwrap_or_default();
            assert!(!text.contains("failed to load"), "{text}");
            server.request("GET", probe, "").is_ok()
        });
        server
    }

    pub fn ask(&self, path: &str, body: Value) -> Value {
        serde_json::from_str(&self.request("POST", path, &body.to_string()).unwrap()).unwrap()
    }

    fn request(&self, method: &str, path: &str, body: &str) -> std::io::Result<String> {
        let (address, length) = (&self.address, body.len());
        let head = format!("Host: {address}\r\nConnection: close\r\nContent-Length: {length}");
        let (mut stream, mut answer) = (TcpStream::connect(address)?, String::new());
        stream.write_all(format!("{method} {path} HTTP/1.0\r\n{head}\r\n\r\n{body}").as_bytes())?;
        stream.read_to_string(&mut answer)?;
        match answer.split_once("\r\n\r\n") {
            Some((head, body)) if head.contains(" 200 ") => Ok(body.to_owned()),
            _ => Err(std::io::Error::other(answer)),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ollama runs its model in a process of its own.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.wait();
    }
}

/// Returns a command that has none of the user's settings and models.
fn alone(home: &Path, program: &str) -> Command {
    let mut command = Command::new(program);
    command.current_dir(home).env_clear().env("HOME", home);
    command.env("PATH", std::env::var_os("PATH").unwrap());
    command
}

fn free_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}
