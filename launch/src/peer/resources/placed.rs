//! A peer's model on its devices. Before each job, it moves to the placement for which the GPUs have free memory
//! ([`super::ladder`]). If a GPU runs out of memory all the same, the model moves further down, and the job begins again.

use std::sync::Arc;

use anyhow::Result;
use observer::output::{Bytes, count};
use tch::Device;
use trainer::backend::fault_of_kernels;
use trainer::collective::CollectiveError;
use trainer::data_parallel::Replicas;
use trainer::device::{gpu_info, release_gpu_cache};

use super::ladder::{Ladder, Room};
use crate::device::fault::{Fault, catch};
use crate::model::start_model::workload_of;
use crate::peer::context::RunContext;

/// The model on each device, and the choice of its placement.
pub struct Placed {
    context: Arc<RunContext>,
    devices: Vec<Device>,
    threads: usize,
    ladder: Ladder,
    /// `None` until a job needs them.
    replicas: Option<Replicas>,
}

impl Placed {
    /// Chooses the fastest placement for which there is free memory. Allocates nothing yet.
    ///
    /// # Errors
    /// See [`Ladder::new`].
    pub fn new(
        context: &Arc<RunContext>,
        devices: &[Device],
        stream_blocks: Option<bool>,
        threads: usize,
    ) -> Result<Self> {
        let mut ladder = Ladder::new(&workload_of(&context.config, context.graph())?, devices, stream_blocks)?;
        ladder.settle(Room::now(devices));
        Ok(Self {
            context: context.clone(),
            devices: devices.to_vec(),
            threads,
            ladder,
            replicas: None,
        })
    }

    /// Returns whether the GPUs have free memory for this model and a second one.
    pub fn fits_twice(&self) -> bool {
        self.ladder.rung().with_reserve() <= Room::now(&self.devices).gpu / 2
    }

    /// Tells the user in one line where the peer trains, and how.
    pub fn describe(&self) -> String {
        let gpus = self.devices.iter().filter_map(|device| {
            let (Device::Cuda(index), Some(gpu)) = (device, gpu_info(*device)) else {
                return None;
            };
            let (free, memory) = (Bytes(gpu.free), Bytes(gpu.memory));
            Some(format!("cuda:{index} ({}, {free} of {memory} free)", gpu.name))
        });
        match gpus.collect::<Vec<_>>().join(" and ") {
            gpus if !gpus.is_empty() => format!("This peer trains on {gpus} with {}.", self.ladder.rung()),
            _ if self.devices[0].is_cuda() => format!("This peer trains on a GPU with {}.", self.ladder.rung()),
            _ => format!(
                "This peer trains on the CPU with {}.",
                count(self.threads as u64, "thread")
            ),
        }
    }

    /// Creates the model now, so that wrong settings end the peer at its start. A full GPU does not. It also checks the
    /// kernels of each GPU, which would otherwise delay the first round.
    ///
    /// # Errors
    /// The devices cannot form a group, a GPU is broken, or the start model is damaged.
    pub fn prepare(&mut self) -> Result<()> {
        // A captured model computes in its sandbox, and an offloaded one with libtorch's operators.
        let has_kernels = self.context.graph().is_none() && !self.ladder.rung().is_streamed();
        let (devices, precision) = (self.devices.clone(), self.context.training.precision);
        let checked = self.run(|_| {
            for device in devices.iter().filter(|_| has_kernels) {
                fault_of_kernels(*device, precision)?;
            }
            Ok(())
        });
        match checked {
            Err(error) if Fault::of(&error) == Some(Fault::Full) => Ok(()),
            result => result,
        }
    }

    /// Runs a job, if necessary several times. It must begin by loading its parameters.
    ///
    /// # Errors
    /// The job's own, or a [`Fault`]. [`Fault::Full`] means that even the smallest placement had too little memory.
    pub fn run<T>(&mut self, mut job: impl FnMut(&mut Replicas) -> Result<T>) -> Result<T> {
        self.replicas.take_if(|replicas| replicas.first().has_changed_files());
        if self.devices.iter().any(|device| device.is_cuda()) {
            self.follow_free_memory()?;
        }
        loop {
            let error = match catch(|| job(self.replicas()?)) {
                Ok(result) => {
                    self.ladder.succeed();
                    return Ok(result);
                }
                Err(error) => error,
            };
            match self.fault_of(&error) {
                Some(Fault::Full) => self.descend()?,
                Some(broken) => return Err(broken.into()),
                None => return Err(error),
            }
        }
    }

    fn replicas(&mut self) -> Result<&mut Replicas> {
        let replicas = match self.replicas.take() {
            Some(replicas) => replicas,
            None => {
                let placements = self.ladder.rung().placements.iter().cloned();
                let models: Result<_> = placements.map(|placement| self.context.model_on(placement)).collect();
                Replicas::new(models?, self.threads)?
            }
        };
        Ok(self.replicas.insert(replicas))
    }

    fn fault_of(&self, error: &anyhow::Error) -> Option<Fault> {
        // NCCL has no word of its own for a full GPU.
        let cannot_group = matches!(error.downcast_ref(), Some(CollectiveError::Nccl(_)));
        match cannot_group && !self.ladder.has_room(self.room()) {
            true => Some(Fault::Full),
            false => Fault::of(error),
        }
    }

    fn descend(&mut self) -> Result<(), Fault> {
        self.replicas = None;
        if !self.ladder.descend(self.room()) {
            return Err(Fault::Full);
        }
        tracing::warn!(
            "the GPU is short of memory; this peer goes on with {}",
            self.ladder.rung()
        );
        Ok(())
    }

    /// Under WSL2, a full GPU spills into main memory and no allocation fails, so only this look makes room for a game.
    fn follow_free_memory(&mut self) -> Result<(), Fault> {
        let may_climb = self.ladder.begin_job();
        let mut held = 0;
        if let Some(replicas) = self.replicas.as_mut().filter(|_| !self.ladder.rung().is_streamed()) {
            // Without the buffers of the last round, only the parameters stay on the GPU.
            replicas.lend();
            held = self.ladder.rung().held;
        }
        let mut room = self.room();
        room.gpu = room.gpu.saturating_add(held);
        if self.ladder.is_cramped(room) {
            // A sandbox may hold more than its parameters, so the peer looks again without its model.
            self.replicas = None;
            if self.ladder.is_cramped(self.room()) {
                self.descend()?;
            }
        } else if may_climb && self.ladder.climb(room) {
            self.replicas = None;
            tracing::info!("the GPU has room again; this peer goes on with {}", self.ladder.rung());
        }
        Ok(())
    }

    fn room(&self) -> Room {
        release_gpu_cache();
        Room::now(&self.devices)
    }
}
