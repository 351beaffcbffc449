//! The cards that members may have, and the speed and the memory with which they train a model.
//!
//! A step multiplies matrices, and passes over memory between the products. The products grow with the square of the
//! model's width, and the passes only with the width, so narrow models reach less of a card's peak. The formula has two
//! constants, which fit the six speeds of an H100 in `launch/lab/results/trainer-speed.md`. No other card was measured.

use std::str::FromStr;

use coordinatorless::config::RunConfig;
use observer::output::Bytes;
use serde::Serialize;
use tch::Device;
use trainer::config::Precision;
use trainer::placement::Placement;

use crate::device::GPU_RESERVE;
use crate::model::captured::on_gpu;
use crate::run_file::{RunPlan, Workload, memory_of};

/// The main memory that training may take on a home computer.
pub const HOME_MEMORY: u64 = 6 << 30;
/// The share of the peak that matrix products reach.
const PEAK_SHARE: f64 = 0.73;
/// Numbers that a step moves through memory for each operation, times the model's width.
const TRAFFIC: f64 = 4.8;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Card {
    pub name: &'static str,
    /// Memory in GiB; 0 for a CPU.
    gib: u64,
    /// Peak in 10^12 operations a second, in fp32, TF32 and bf16. Products are dense, and sum in fp32.
    peaks: [f64; 3],
    /// Bandwidth of the memory in 10^12 bytes a second.
    bandwidth: f64,
}

const fn card(name: &'static str, gib: u64, peaks: [f64; 3], bandwidth: f64) -> Card {
    Card {
        name,
        gib,
        peaks,
        bandwidth,
    }
}

/// The makers' figures, rounded.
const CARDS: [Card; 10] = [
    Card::CPU,
    card("rtx3060", 12, [13.0, 13.0, 25.0], 0.36),
    Card::USUAL,
    card("rtx4060", 8, [15.0, 15.0, 30.0], 0.27),
    card("rtx4070", 12, [29.0, 29.0, 58.0], 0.5),
    card("rtx4080", 16, [49.0, 49.0, 97.0], 0.72),
    Card::RTX4090,
    card("rtx5090", 32, [105.0, 105.0, 210.0], 1.79),
    card("a100", 40, [19.5, 156.0, 312.0], 1.56),
    card("h100", 80, [67.0, 495.0, 989.0], 3.35),
];

/// Further cards that users may name. Advice names only those above.
const VARIANTS: [Card; 20] = [
    card("rtx3060ti", 8, [16.0, 16.0, 32.0], 0.45),
    card("rtx3070", 8, [20.0, 20.0, 41.0], 0.45),
    card("rtx3070ti", 8, [22.0, 22.0, 43.0], 0.61),
    card("rtx3080", 10, [30.0, 30.0, 60.0], 0.76),
    card("rtx3080ti", 12, [34.0, 34.0, 68.0], 0.91),
    card("rtx3090ti", 24, [40.0, 40.0, 80.0], 1.01),
    card("rtx4060ti", 8, [22.0, 22.0, 44.0], 0.29),
    card("rtx4070super", 12, [35.0, 35.0, 71.0], 0.5),
    card("rtx4070ti", 12, [40.0, 40.0, 80.0], 0.5),
    card("rtx4070tisuper", 16, [44.0, 44.0, 88.0], 0.67),
    card("rtx4080super", 16, [52.0, 52.0, 104.0], 0.74),
    card("rtx5060", 8, [19.0, 19.0, 38.0], 0.45),
    card("rtx5060ti", 8, [24.0, 24.0, 47.0], 0.45),
    card("rtx5070", 12, [31.0, 31.0, 62.0], 0.67),
    card("rtx5070ti", 16, [44.0, 44.0, 88.0], 0.9),
    card("rtx5080", 16, [56.0, 56.0, 113.0], 0.96),
    card("a6000", 48, [39.0, 77.0, 155.0], 0.77),
    card("l4", 24, [30.0, 60.0, 121.0], 0.3),
    card("l40s", 48, [92.0, 183.0, 362.0], 0.86),
    card("h200", 141, [67.0, 495.0, 989.0], 4.8),
];

impl Card {
    /// About two cores with AVX2.
    pub const CPU: Self = card("cpu", 0, [0.14; 3], 0.1);
    /// The GPU that Murmur assumes if the user names none.
    pub const USUAL: Self = card("rtx3090", 24, [36.0, 36.0, 71.0], 0.94);
    /// The GPU with which a crowd of slower ones is compared.
    pub const RTX4090: Self = card("rtx4090", 24, [83.0, 83.0, 165.0], 1.01);

    pub fn is_cpu(self) -> bool {
        self == Self::CPU
    }

    /// Returns whether this many bytes fit. A CPU has no limit of its own.
    pub fn holds(self, bytes: u64) -> bool {
        self.is_cpu() || bytes <= self.gib << 30
    }

    /// Returns whether the card trains a model without offload, whose time [`Self::pace`] leaves out. A CPU must make do with
    /// a home computer's memory.
    pub fn trains_whole(self, work: &Workload) -> bool {
        match self.is_cpu() {
            true => memory_of(&work.model, &work.training) <= HOME_MEMORY,
            false => self.holds(CardMemory::of_work(work).whole_bytes),
        }
    }

    /// Returns the GPU with the least memory that holds this many bytes.
    pub fn smallest_for(bytes: u64) -> Option<Self> {
        CARDS
            .into_iter()
            .filter(|card| !card.is_cpu() && card.holds(bytes))
            .min_by_key(|card| card.gib)
    }

    /// Returns the name that reads back as this card.
    pub fn spelled(self) -> String {
        match self.name.parse() == Ok(self) {
            true => self.name.to_owned(),
            false => format!("{} {}GB", self.name, self.gib),
        }
    }

    pub fn in_words(self) -> String {
        match self.is_cpu() {
            true => "a home computer without a GPU".to_owned(),
            false => format!(
                "an {}",
                self.spelled()
                    .to_uppercase()
                    .replace("RTX", "RTX ")
                    .replace("TI", " Ti")
                    .replace("SUPER", " Super")
            ),
        }
    }

    /// Says what a founder gains and loses by bf16.
    pub fn price_of_fp32(self, plan: &RunPlan) -> String {
        let [slow, fast] = [Precision::Fp32, Precision::Bf16].map(|precision| {
            let mut work = plan.workload();
            work.training.precision = precision;
            self.pace(&work).token_secs
        });
        format!(
            "On {}, bf16 is about {:.1} times as fast as fp32, but audits can miss a member that saves part of its work.",
            self.in_words(),
            slow / fast
        )
    }

    /// Estimates the points for an hour of training, with no more steps than a round gives one member. `None` if the card needs
    /// offload.
    pub fn points_per_hour(self, work: &Workload, config: &RunConfig) -> Option<u64> {
        let tokens = config.to_typed().mix.batch_sequences() * u64::from(config.data.seq_len);
        let allowed = config.membership.max_quota as f64 / config.rewards.nominal_round_secs as f64;
        let steps = 3600.0 * allowed.min(1.0 / self.pace(work).step_secs(tokens));
        // A point is a billion operations.
        let points = steps * tokens as f64 * config.rewards.flops_per_token as f64 / 1e9;
        self.trains_whole(work).then_some(points as u64)
    }

    /// Estimates the time of a step. It leaves out the time for streaming a model that the card cannot hold.
    pub fn pace(self, work: &Workload) -> Pace {
        let (model, training) = (&work.model, &work.training);
        let (peak, bytes) = match training.precision {
            Precision::Fp32 => (self.peaks[0], 4.0),
            Precision::Tf32 => (self.peaks[1], 4.0),
            Precision::Bf16 => (self.peaks[2], 2.0),
        };
        let secs = (1.0 / (PEAK_SHARE * peak) + TRAFFIC * bytes / (work.width() * self.bandwidth)) / 1e12;
        let is_held = || self.holds(on_card(work, GPU.into(), false));
        // The forward pass is a third of the operations, and so are the gradients of the weights, which LoRA leaves out.
        let thirds = 3 - u8::from(training.lora.is_some()) + u8::from(training.recompute || !is_held());
        let passes = f64::from(thirds) / 3.0;
        Pace {
            token_secs: passes * secs * model.flops_per_token_at(training.seq_len) as f64,
            muon_secs: secs * work.muon_operations(),
        }
    }
}

impl FromStr for Card {
    type Err = String;

    /// Reads names as shops and `nvidia-smi` spell them, such as `4090`, `MSI GeForce RTX 4060 Ti Ventus 16G` and
    /// `NVIDIA A100-SXM4-80GB`. A size among the words replaces the card's usual memory.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.to_lowercase();
        let words = Vec::from_iter(
            text.split(|letter: char| !letter.is_ascii_alphanumeric())
                .filter(|word| !word.is_empty()),
        );
        let phrases = Vec::from_iter((1..=4).flat_map(|len| words.windows(len)).map(<[&str]>::concat));
        let plain = |name: &str| {
            ["nvidia", "geforce", "rtx"]
                .iter()
                .fold(name.to_owned(), |name, part| name.replace(part, ""))
        };
        // A laptop's card has the name of a faster one.
        let is_mobile = words.iter().any(|word| ["laptop", "mobile", "notebook"].contains(word));
        let all = CARDS.into_iter().chain(VARIANTS);
        let named = all
            .clone()
            .filter(|card| !is_mobile && phrases.iter().any(|phrase| plain(phrase) == plain(card.name)));
        let mut card = named.max_by_key(|card| card.name.len()).ok_or_else(|| {
            format!(
                "Murmur knows these cards: {}. Name the nearest one, and give your card's speed with --tokens-per-sec",
                Vec::from_iter(all.map(|card| card.name)).join(", ")
            )
        })?;
        let size = |phrase: &String| phrase.trim_end_matches(['i', 'b']).strip_suffix('g')?.parse().ok();
        if let Some(gib) = phrases
            .iter()
            .filter_map(size)
            .find(|gib| (4..=200).contains(gib) && !card.is_cpu())
        {
            card.gib = gib;
        }
        Ok(card)
    }
}

/// The cards of a run's members, in equal shares. There is at least one.
#[derive(Clone, Debug, PartialEq)]
pub struct Cards(Vec<Card>);

impl Cards {
    pub fn all(&self) -> &[Card] {
        &self.0
    }

    /// Returns the card with the highest peak.
    pub fn strongest(&self) -> Card {
        let stronger = |best: Card, card: &Card| if card.peaks[2] > best.peaks[2] { *card } else { best };
        self.0.iter().fold(Card::CPU, stronger)
    }

    /// Returns the cards that have more memory than the smallest, if there are any.
    pub fn without_smallest(&self) -> Option<Self> {
        let least = self.0.iter().map(|card| card.gib).min()?;
        let larger = Vec::from_iter(self.0.iter().copied().filter(|card| card.gib > least));
        (!larger.is_empty()).then_some(Self(larger))
    }

    /// Returns the text that reads back as these cards.
    pub fn spelled(&self) -> String {
        Vec::from_iter(self.0.iter().map(|card| card.spelled())).join(",")
    }
}

impl From<Card> for Cards {
    fn from(card: Card) -> Self {
        Self(vec![card])
    }
}

impl FromStr for Cards {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let one = |name: &str| {
            name.parse()
                .map_err(|why| format!("\"{}\" is unknown. {why}", name.trim()))
        };
        text.split(',').map(one).collect::<Result<_, _>>().map(Self)
    }
}

/// The time that a member needs for training.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub token_secs: f64,
    /// Muon's time in each step, whatever the batch.
    pub muon_secs: f64,
}

impl Pace {
    /// Takes a speed that the user has measured, and that therefore includes the optimizer.
    pub fn measured(tokens_per_sec: f64) -> Self {
        Self {
            token_secs: 1.0 / tokens_per_sec,
            muon_secs: 0.0,
        }
    }

    pub fn step_secs(self, tokens: u64) -> f64 {
        self.muon_secs + tokens as f64 * self.token_secs
    }
}

/// The least memory that a GPU needs for a run.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct CardMemory {
    /// With the whole model on the card.
    pub whole_bytes: u64,
    /// With the model streamed from main memory, if it can be.
    pub least_bytes: u64,
}

impl CardMemory {
    pub fn of(plan: &RunPlan) -> Self {
        Self::of_work(&plan.workload())
    }

    pub fn of_work(work: &Workload) -> Self {
        let bytes = |placement| on_card(work, placement, true);
        let whole_bytes = bytes(GPU.into()).min(bytes(work.packed_on(GPU)));
        Self {
            whole_bytes,
            least_bytes: whole_bytes.min(bytes(work.streamed_to(&[GPU]))),
        }
    }

    /// Returns the name of the card with the least memory that holds the whole model.
    pub fn smallest_card(self) -> Option<&'static str> {
        Card::smallest_for(self.whole_bytes).map(|card| card.name)
    }

    pub fn in_words(self) -> String {
        format!(
            "{} for the whole model (smallest: {}), and {} to take part at all",
            Bytes(self.whole_bytes),
            self.smallest_card().unwrap_or("none that Murmur knows"),
            Bytes(self.least_bytes)
        )
    }

    /// Returns a warning if the smallest of these cards cannot hold the whole model.
    pub fn warning(self, cards: &[Card]) -> Option<String> {
        let card = cards.iter().filter(|card| !card.is_cpu()).min_by_key(|card| card.gib)?;
        let effect = match card.holds(self.least_bytes) {
            true => "Members would stream it from main memory, which is slower than planned here",
            false => "Members could not train on it",
        };
        (!card.holds(self.whole_bytes)).then(|| {
            format!(
                "The model needs {} on the card, more than {} has. {effect}. Choose a larger card or a smaller model.",
                Bytes(self.whole_bytes),
                card.in_words()
            )
        })
    }
}

const GPU: Device = Device::Cuda(0);

/// Returns the bytes that a GPU needs for one sequence at a time, or for one micro-batch of a captured model.
fn on_card(work: &Workload, placement: Placement, recompute: bool) -> u64 {
    let placement = placement.with_limits(1, recompute);
    on_gpu(&work.model, work.graph.as_ref(), &work.training, &placement).saturating_add(GPU_RESERVE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cards_are_read_as_shops_and_drivers_spell_them() {
        for (typed, expected) in [
            ("4090", "rtx4090"),
            ("NVIDIA GeForce RTX 4070 Ti SUPER", "rtx4070tisuper"),
            ("MSI GeForce RTX™ 4060 Ti VENTUS 2X 16G OC", "rtx4060ti 16GB"),
            ("RTX 3060 12 GB", "rtx3060"),
            ("NVIDIA A100-SXM4-80GB", "a100 80GB"),
            ("NVIDIA H100 80GB HBM3", "h100"),
            ("NVIDIA RTX A6000", "a6000"),
        ] {
            let card: Card = typed.parse().unwrap();
            assert_eq!((card.spelled(), expected.parse()), (expected.to_owned(), Ok(card)));
        }
        for unknown in ["NVIDIA GeForce RTX 4090 Laptop GPU", "NVIDIA L40", "RTX 40900", ""] {
            assert!(unknown.parse::<Card>().is_err(), "{unknown}");
        }
    }

    #[test]
    fn the_formula_gives_the_measured_speeds_of_an_h100_within_a_quarter() {
        let small = "model = { preset = '135m', vocab_size = 49152 }\ntraining.seq_len = 1024";
        let large = "model = { dim = 2048, layers = 22, heads = 32, kv_heads = 4, ffn = 5632, vocab_size = 32000 }\ntraining.seq_len = 2048";
        for (file, speeds) in [
            (small, [172_110.0, 83_669.0, 37_701.0]),
            (large, [53_630.0, 22_234.0, 6725.0]),
        ] {
            for (precision, speed) in ["bf16", "tf32", "fp32"].into_iter().zip(speeds) {
                let plan = RunPlan::parse(file, &[format!("training.precision={precision}")], ".".as_ref()).unwrap();
                let ratio = speed * "NVIDIA H100".parse::<Card>().unwrap().pace(&plan.workload()).token_secs;
                assert!((0.8..1.25).contains(&ratio), "{precision}, {speed}: {ratio}");
            }
        }
    }
}
