//! `murmur demo --validators N`: named validators keep the records, while strangers train. A cheat among these is banned, the run
//! waits while too many validators are away, and everybody else is paid.

use anyhow::{Context, Result};
use coordinatorless::types::PeerId;
use observer::amendments::Amendments;
use observer::events::Status;
use observer::output::{Progress, count};
use observer::validators::tolerance;

use super::cheat::Cheat;
use super::open::{self, START};
use super::story::Story;
use super::swarm::{self, SwarmArgs};

/// The settings beside those of an open demo. Small steps let so many peers pass the entry test on one machine.
const SETS: [&str; 2] = ["membership.on_quorum_loss=halt", "training.batch_sequences=2"];
/// The number of honest strangers.
const STRANGERS: u64 = 2;
/// Each validator's replays in a round. They leave room for the first steps of four new keys.
const AUDIT_STEPS: u32 = 8;

pub fn run(args: &SwarmArgs, validators: usize, progress: &Progress, json: bool) -> Result<()> {
    let mut args = open::with_cheats(args, validators as u64 + STRANGERS, Cheat::Skip)?;
    args.sets.splice(..0, SETS.map(str::to_owned));
    let mut swarm = swarm::prepare(&args, progress)?;
    let ids: Vec<PeerId> = swarm.peers[..validators].iter().map(|peer| peer.id).collect();
    swarm.config.genesis.retain(|member| ids.contains(&member.id));
    let names: Vec<String> = ids.iter().map(PeerId::to_string).collect();
    let steering = toml::toml! { open = true absence_secs = 0 validators = names audit_steps = AUDIT_STEPS };
    let mut story = Story::start(&mut swarm, steering, &START, progress)?;
    story.shows_audits = true;
    let report = catch_cheats(&mut story, &ids)
        .and_then(|()| lose_validators(&mut story, validators))
        .and_then(|()| end(&mut story, validators))
        .and_then(|()| open::conclude(&story));
    story.finish(report, |report| &report.faults, json)
}

fn short<'a>(ids: impl IntoIterator<Item = &'a PeerId>) -> String {
    Vec::from_iter(ids.into_iter().map(PeerId::short)).join(", ")
}

/// The fewest validators that decide.
fn quorum(validators: usize) -> usize {
    2 * validators / 3 + 1
}

fn catch_cheats(story: &mut Story<'_>, validators: &[PeerId]) -> Result<()> {
    story.progress.head(&format!(
        "Only validators vote ({}): {}. {} wait for the entry test, and these will cheat: {}.",
        short(validators),
        tolerance(validators.len()),
        count((story.swarm.peers.len() - validators.len()) as u64, "stranger"),
        short(story.swarm.cheats.keys())
    ));
    open::until(story, "the entry test", |_, state| {
        state.active().count() > validators.len()
    })?;
    story.progress.head(
        "Each stranger begins with one step. The fewer points it has to lose, the more often the validators replay its work.",
    );
    open::until(story, "the audits", |story, state| {
        let has_points = |id: &PeerId| state.ledger.get(id).is_some_and(|one| one.provisional_points() > 0);
        story.honest().all(|peer| has_points(&peer.id))
            && story.swarm.cheats.keys().all(|id| open::is_banned(state, id))
    })
    .map(drop)
}

/// Kills as many validators as the run survives, then one more, and starts them again.
fn lose_validators(story: &mut Story<'_>, validators: usize) -> Result<()> {
    let killed = quorum(validators) - 1..validators;
    let ids: Vec<PeerId> = story.swarm.peers[killed.clone()].iter().map(|peer| peer.id).collect();
    story.progress.head("The cheats are banned. Now validators fail.");
    for at in killed.clone().skip(1) {
        story.swarm.peers[at].kill();
    }
    if ids.len() > 1 {
        story
            .progress
            .note(&format!("killed {}; the run goes on", short(&ids[1..])));
        two_rounds(story)?;
    }

    story.swarm.peers[killed.start].kill();
    story
        .progress
        .note(&format!("killed {}; too few validators are left", ids[0].short()));
    let health = story.until("a stranger to miss the validators", |story| {
        let text = Status::read(story.swarm.peers[validators].dir.path())?.health?.text;
        (text.contains("waits for its validators") && ids.iter().all(|id| text.contains(&id.short()))).then_some(text)
    })?;
    story.progress.note(&format!("a stranger's status: {health}"));

    for at in killed {
        story.swarm.peers[at].start(&START)?;
    }
    story.progress.note(&format!("restarted {}", short(&ids)));
    two_rounds(story)
}

fn two_rounds(story: &mut Story<'_>) -> Result<()> {
    let wanted = story.rounds.len() + 2;
    story.until("further rounds", |story| (story.rounds.len() >= wanted).then_some(()))
}

fn end(story: &mut Story<'_>, validators: usize) -> Result<()> {
    story.progress.head("The validators end the run by vote.");
    let state = open::last_state(story).context("the first validator has no records")?;
    let set = format!("end_tokens={}", state.model_tokens());
    let id = story.murmur(0, &["propose", "--yes", "--reason", "enough", "--set", &set])?;
    for at in 1..quorum(validators) {
        let short_id = story.until("the amendment", |story| {
            let all = Amendments::read(story.swarm.peers[at].dir.path());
            all.find(&id).ok().map(|open| open.motion.id.short())
        })?;
        story.murmur(at, &["vote", &short_id, "yes"])?;
    }
    story.passed(&id)?;
    story.until("the end", |story| story.exits.iter().all(Option::is_some).then_some(()))
}
