//! The needs of a run besides cards and lines: main memory, and a relay.

use observer::output::Bytes;
use serde::Serialize;
use tch::Device;

use super::Forecast;
use crate::peer::compute::auditor::trail;
use crate::peer::resources::ladder::all_rungs;
use crate::run_file::RunPlan;

/// A run among friends should have its own relay if a member uploads more bytes than this in all.
const HOBBY_BYTES: u64 = 10_000_000_000;

/// The main memory that a member needs in each placement.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct MainMemory {
    /// With the whole model on the card.
    pub whole_bytes: u64,
    pub streamed_bytes: u64,
    /// Without a GPU.
    pub cpu_bytes: u64,
    /// The further free memory with which an auditor keeps a trailing model.
    pub audit_bytes: u64,
}

impl MainMemory {
    pub fn of(plan: &RunPlan) -> Self {
        let work = plan.workload();
        let bytes = |device, streams| all_rungs(&work, &[device], Some(streams))[0].on_host;
        Self {
            whole_bytes: bytes(Device::Cuda(0), false),
            streamed_bytes: bytes(Device::Cuda(0), true),
            cpu_bytes: bytes(Device::Cpu, false),
            audit_bytes: trail::room(plan.model.agreed_layout(&plan.training).total),
        }
    }

    pub fn in_words(self) -> String {
        format!(
            "A member needs {} of main memory if its card holds the model, {} if it streams the model, and {} without a GPU. With {} more, audits need not rebuild the model. WSL2 gets half of a computer's memory by default.",
            Bytes(self.whole_bytes),
            Bytes(self.streamed_bytes),
            Bytes(self.cpu_bytes),
            Bytes(self.audit_bytes)
        )
    }
}

/// Returns the advice to start a relay, if the run is too much for the public ones.
pub fn relay_advice(plan: &RunPlan, forecast: &Forecast) -> Option<String> {
    let upload = forecast.up_bytes.saturating_mul(forecast.rounds.unwrap_or(u64::MAX));
    (plan.is_open || upload > HOBBY_BYTES).then(|| {
        format!(
            "The run needs its own relay: a member without a direct connection sends {} through one in each round, and the public relays limit traffic. Start `murmur relay` on a server, and let all members name it with --relay.",
            Bytes(forecast.up_bytes)
        )
    })
}
