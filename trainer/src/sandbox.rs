//! The process in which a stranger's [graph](crate::graph) runs. It is a second start of the peer's program, so it has none of
//! the peer's memory, and so no key. It gives up files, the network and other processes before it reads the graph
//! (`confine.rs`), and then answers the requests of `graph/wire.rs` on its standard input.
//!
//! A whole round runs here, optimizer included. So the parameters cross the socket twice in a round, and not in every step.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use tch::{Device, Kind, Tensor};

use crate::backend::use_plain_on_gpus;
use crate::cpu::has_onednn;
use crate::device::{allow_tf32, gpus, load_cuda, release_gpu_cache, require_determinism, why_no_gpu};
use crate::gradient::{Figures, Gradients};
use crate::graph::wire::{Request, receive, send, send_error};
use crate::graph::{ARGUMENT, Cache, Graph, round_as_pytorch};
use crate::local_round::{LocalError, Stepper, set_threads};
use crate::model::Model;
use crate::placement::Placement;
use crate::sketch::{Jitter, Sketch};
use crate::transfer::host_vec;

#[cfg(target_os = "linux")]
mod confine;
#[cfg(target_os = "linux")]
mod namespace;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Serves as a sandbox and ends the process, if [`Sandbox`](crate::graph::Sandbox) has started it. Otherwise does nothing.
/// Call it first in `main`, before any thread starts.
pub fn serve_if_asked() {
    if !std::env::args_os().skip(1).eq([ARGUMENT]) {
        return;
    }
    // A service manager or a cluster may signal all processes of a peer, which needs its sandbox until it has stopped.
    // SAFETY: `signal` takes plain numbers.
    unsafe { libc::signal(libc::SIGTERM, libc::SIG_IGN) };
    #[cfg(target_os = "linux")]
    confine::close_inherited_files();
    let Ok(mut socket) = io::stdin().as_fd().try_clone_to_owned().map(File::from) else {
        std::process::exit(1);
    };
    let text = match catch_unwind(AssertUnwindSafe(|| serve(&mut socket))) {
        Ok(Ok(never)) => match never {},
        Ok(Err(error)) => error.to_string(),
        Err(panic) => match panic.downcast_ref::<&str>() {
            Some(text) => (*text).to_owned(),
            None => panic.downcast_ref::<String>().cloned().unwrap_or_default(),
        },
    };
    let text = text
        .trim_start_matches("libtorch: ")
        .trim_start_matches("Internal torch error: ");
    // The other side may be gone. If it is still sending, it finds the socket closed, and has only the standard error.
    let _ = writeln!(io::stderr(), "{}", text.lines().next().unwrap_or_default());
    let _ = send_error(&mut socket, text);
    std::process::exit(1)
}

fn next_request(socket: &mut File) -> Outcome<Request> {
    Ok(serde_json::from_slice(&receive(socket, usize::MAX)?)?)
}

fn serve(socket: &mut File) -> Outcome<std::convert::Infallible> {
    let device = start(socket)?;
    let Request::Graph {
        has_choices,
        is_streamed,
        recompute,
        rounds_as_pytorch,
    } = next_request(socket)?
    else {
        return Err("expected a graph".into());
    };
    if rounds_as_pytorch {
        round_as_pytorch();
    }
    let graph = Graph::from_bytes(receive(socket, usize::MAX)?)?;
    let mut stated = graph.outline().clone();
    stated.has_choices = has_choices;
    let placement = match is_streamed {
        true => Placement::streamed(&[device]),
        false => Placement::from(device).with_limits(stated.micro_batch, recompute),
    };
    let mut server = Server {
        model: Model::of_placed_graph(Arc::new(graph.of_run(&stated)?), placement)?,
        stepper: None,
        cache: Cache::default(),
    };
    send::<u8>(socket, &[])?;
    loop {
        let request = next_request(socket)?;
        server.answer(request, socket)?;
    }
}

/// Confines the process, and returns its device.
fn start(socket: &mut File) -> Outcome<Device> {
    let Request::Start {
        gpu,
        threads,
        memory,
        is_confined,
        is_deterministic,
    } = next_request(socket)?
    else {
        return Err("expected the start".into());
    };
    receive::<u8>(socket, 0)?;
    let device = gpu.map_or(Device::Cpu, Device::Cuda);
    if is_deterministic {
        require_determinism();
    }
    if gpu.is_some() {
        load_cuda();
        // libtorch starts with TF32 for convolutions. A round chooses by its precision.
        allow_tf32(false);
        // A confined process cannot load the compiler of the CUDA kernels.
        use_plain_on_gpus(true);
    }
    // libtorch and the driver read about the machine when they first compute.
    let warm_up = || -> Outcome<()> {
        set_threads(threads);
        has_onednn();
        if gpu.is_some_and(|index| index >= gpus()) {
            return Err(format!("its process finds no GPU: {}", why_no_gpu()).into());
        }
        for kind in [Kind::Float, Kind::BFloat16] {
            let ones = Tensor::f_ones([64, 64], (kind, device))?.set_requires_grad(true);
            Tensor::f_run_backward(&[ones.f_matmul(&ones)?.f_sum(kind)?], &[&ones], false, false)?;
        }
        Ok(())
    };
    #[cfg(target_os = "linux")]
    confine::confine(memory, gpu.is_some(), is_confined, warm_up)?;
    #[cfg(not(target_os = "linux"))]
    match is_confined {
        true => return Err(format!("only Linux can limit a process to {memory} bytes and no files").into()),
        false => warm_up()?,
    }
    send::<u8>(socket, &[])?;
    Ok(device)
}

struct Server {
    model: Model,
    /// The round in progress.
    stepper: Option<Stepper>,
    /// What the requests for logits since the last other request have read.
    cache: Cache,
}

impl Server {
    fn answer(&mut self, request: Request, socket: &mut File) -> Outcome<()> {
        let model = &mut self.model;
        let sequences = |socket: &mut File, columns: usize| -> io::Result<Vec<Vec<u32>>> {
            Ok(receive(socket, usize::MAX)?
                .chunks(columns)
                .map(<[u32]>::to_vec)
                .collect())
        };
        if !matches!(request, Request::Logits { .. }) {
            self.cache = Cache::default();
        }
        match request {
            Request::Start { .. } | Request::Graph { .. } => return Err("expected one start".into()),
            Request::Load => {
                self.stepper = None;
                model.load_flat(&receive(socket, usize::MAX)?)?;
                send::<u8>(socket, &[])?;
            }
            Request::Loss { columns } => {
                let loss = model.summed_graph_loss(&sequences(socket, columns)?)?;
                send(socket, &[loss])?;
            }
            Request::Logits {
                from,
                cached,
                precision,
            } => {
                self.cache.truncate(cached);
                let logits = model.graph_logits(&mut self.cache, &receive(socket, usize::MAX)?, from, precision)?;
                send(socket, &host_vec(&logits))?;
            }
            Request::Gradient { targets, training } => {
                let batch = sequences(socket, training.seq_len + 1)?;
                let mut gradients = Gradients::new(model, &training)?;
                gradients.compute_share(model, &batch, targets)?;
                let Figures { loss, sums, .. } = gradients.figures(model)?;
                send(socket, &[loss])?;
                send(socket, &host_vec(gradients.last()))?;
                send(socket, &sums.inputs)?;
                send(socket, &sums.weights)?;
            }
            Request::Begin { tokens_seen, training } => {
                let state = receive(socket, usize::MAX)?;
                self.stepper = None;
                self.stepper = Some(Stepper::begin(model, &training, &state, None, tokens_seen, None)?);
                send::<u8>(socket, &[])?;
            }
            Request::Parts { size, columns } => {
                let stepper = self.stepper.as_mut().ok_or("expected a round")?;
                let parts = stepper.sums_by_part(model, &sequences(socket, columns)?, size)?;
                parts.0.iter().try_for_each(|part| send(socket, part))?;
            }
            Request::Step { columns, jitter } => {
                let stepper = self.stepper.as_mut().ok_or("expected a round")?;
                let jitter = jitter.map(|(seed, number)| Jitter { seed, number });
                match stepper.sketched_step(model, &sequences(socket, columns)?, jitter) {
                    Ok(((loss, norm), sketch)) => {
                        send(socket, &[f64::from(loss), norm])?;
                        send(socket, &Sketch::to_values(&[sketch], 1))?;
                    }
                    Err(LocalError::NonFinite {
                        what: "loss", value, ..
                    }) => send(socket, &[value, 0.0])?,
                    Err(LocalError::NonFinite { value, .. }) => send(socket, &[0.0, value])?,
                    Err(error) => return Err(error.into()),
                }
            }
            Request::Finish => {
                receive::<u8>(socket, 0)?;
                let (state, _) = self.stepper.take().ok_or("expected a round")?.finish(model)?;
                if model.device().is_cuda() {
                    // The peer's speed tests and its auditor use the same GPU.
                    release_gpu_cache();
                }
                model.with_flat(|params| send(socket, params))?;
                send(socket, &state)?;
            }
        }
        Ok(())
    }
}
