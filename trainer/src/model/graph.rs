//! The second kind of [`Model`]: a [graph](crate::graph) instead of a built-in decoder.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tch::{Device, Kind, TchError, Tensor};

use super::engine::Engine;
use super::{Layout, Model, ModelError};
use crate::config::Precision;
use crate::graph::wire::{Request, receive_into};
use crate::graph::{Batch, Cache, Graph, Group, Interpreter, Outline, Sandbox, Worker};
use crate::placement::Placement;

impl Layout {
    /// Returns a layout with one tensor for each group. Snapshots have it, so that no name from a stranger enters them.
    pub fn of_outline(outline: &Outline) -> Self {
        let mut layout = Self::default();
        let groups = [
            ("embeddings", outline.embeddings),
            ("vectors", outline.vectors),
            ("matrices", outline.matrices),
        ];
        for (name, len) in groups {
            layout.push(name.to_owned(), &[len]);
        }
        layout.embeddings = 0..outline.embeddings;
        layout.norms = outline.embeddings..outline.embeddings + outline.vectors;
        layout.matrices = layout.norms.end..layout.total;
        layout
    }

    /// Returns the layout with the module's own tensors. It has no blocks, so `block_len` is 0.
    pub fn of_graph(graph: &Graph) -> Self {
        let mut layout = Self {
            entries: Vec::new(),
            total: 0,
            ..Self::of_outline(graph.outline())
        };
        for one in graph.parameters() {
            debug_assert_eq!(one.group == Group::Matrix, layout.matrices.contains(&layout.total));
            let shape: Vec<usize> = one.shape.iter().map(|size| *size as usize).collect();
            layout.push(one.name.clone(), &shape);
        }
        layout
    }
}

impl Model {
    /// Creates a model whose graph runs in a sandbox, with all parameters zero.
    ///
    /// # Errors
    /// The sandbox cannot start, or there is too little memory.
    pub fn of_graph(graph: Arc<Graph>, sandbox: Sandbox) -> Result<Self, ModelError> {
        let worker = Mutex::new(Worker::start(graph.clone(), sandbox)?);
        Self::with_engine(&graph, Engine::Sandboxed(graph.clone(), worker), Device::Cpu.into())
    }

    /// Creates a model whose graph runs in this process, without limits.
    ///
    /// # Errors
    /// There is too little memory.
    pub fn of_trusted_graph(graph: Arc<Graph>, device: Device) -> Result<Self, ModelError> {
        Self::of_placed_graph(graph, device.into())
    }

    /// Does the same as [`Self::of_trusted_graph`] with any placement. Only its first device computes.
    pub(crate) fn of_placed_graph(graph: Arc<Graph>, placement: Placement) -> Result<Self, ModelError> {
        let interpreter = Interpreter::new(graph.clone(), &placement)?;
        Self::with_engine(&graph, Engine::Trusted(interpreter), placement)
    }

    fn with_engine(graph: &Graph, engine: Engine, placement: Placement) -> Result<Self, ModelError> {
        let layout = Layout::of_graph(graph);
        Ok(Self {
            config: None,
            flat: placement.zeros(layout.total, Kind::Float)?,
            layout,
            placement,
            splits: Vec::new(),
            ropes: Vec::new(),
            excluded: Vec::new(),
            base: None,
            engine: Some(engine),
        })
    }

    /// Returns the facts of the model's graph, or `None` for a decoder.
    pub fn outline(&self) -> Option<&Outline> {
        Some(match self.engine.as_ref()? {
            Engine::Trusted(interpreter) => interpreter.graph().outline(),
            Engine::Sandboxed(graph, _) => graph.outline(),
        })
    }

    pub(crate) fn interpreter(&self) -> Option<&Interpreter> {
        match &self.engine {
            Some(Engine::Trusted(interpreter)) => Some(interpreter),
            _ => None,
        }
    }

    pub(crate) fn is_sandboxed(&self) -> bool {
        matches!(self.engine, Some(Engine::Sandboxed(..)))
    }

    /// Returns the model's sandbox, which runs and has the present parameters.
    pub(crate) fn worker(&self) -> Result<MutexGuard<'_, Worker>, TchError> {
        let Some(Engine::Sandboxed(_, worker)) = &self.engine else {
            return Err(TchError::Torch("the model has no sandbox".to_owned()));
        };
        let mut worker = worker.lock().unwrap_or_else(PoisonError::into_inner);
        self.with_flat(|params| worker.load(params))?;
        Ok(worker)
    }

    /// Returns the sandbox as it is, and the parameters in main memory.
    pub(crate) fn worker_mut(&mut self) -> Option<(&mut Worker, &mut Tensor)> {
        match &mut self.engine {
            Some(Engine::Sandboxed(_, worker)) => {
                Some((worker.get_mut().unwrap_or_else(PoisonError::into_inner), &mut self.flat))
            }
            _ => None,
        }
    }

    /// Notes that the parameters change, so that a sandbox gets them again.
    pub(super) fn touch(&mut self) {
        if let Some((worker, _)) = self.worker_mut() {
            worker.is_loaded = false;
        }
    }

    /// Returns the graph's loss for one micro-batch of equally long sequences, times the number of its targets.
    pub(crate) fn summed_graph_loss(&self, sequences: &[Vec<u32>]) -> Result<f64, TchError> {
        let Some(interpreter) = self.interpreter() else {
            let (request, mut loss) = (
                Request::Loss {
                    columns: sequences[0].len(),
                },
                [0.0],
            );
            self.worker()?
                .ask(&request, &sequences.concat(), |link| receive_into(link, &mut loss))?;
            return Ok(loss[0]);
        };
        let outline = interpreter.graph().outline();
        let batch = Batch::new(sequences, outline.micro_batch, outline.seq_len);
        if batch.weight() == 0.0 {
            return Ok(0.0);
        }
        let _guard = tch::no_grad_guard();
        let loss = interpreter.loss(&interpreter.views(&self.flat)?, &batch, Kind::Float)?;
        Ok(loss.f_double_value(&[])? * batch.weight())
    }

    /// Returns the graph's logits in fp32 after each of `tokens` from the position `from` on, `[positions, vocab]`. A beginning
    /// that the `cache` has is not read again.
    pub(crate) fn graph_logits(
        &self,
        cache: &mut Cache,
        tokens: &[u32],
        from: usize,
        precision: Precision,
    ) -> Result<Tensor, TchError> {
        let (rows, vocab) = (tokens.len() - from, self.vocab_size());
        let Some(interpreter) = self.interpreter() else {
            let cached = cache.replace_text(tokens, from);
            let (request, mut logits) = (
                Request::Logits {
                    from,
                    cached,
                    precision,
                },
                vec![0.0_f32; rows * vocab],
            );
            self.worker()?
                .ask(&request, tokens, |link| receive_into(link, &mut logits))?;
            return Tensor::f_from_slice(&logits)?.f_view([-1, vocab as i64]);
        };
        let _guard = tch::no_grad_guard();
        let logits = cache.logits(
            interpreter,
            &interpreter.views(&self.flat)?,
            tokens,
            from,
            precision.kind(),
        )?;
        logits.f_to_kind(Kind::Float)?.f_contiguous()
    }
}
