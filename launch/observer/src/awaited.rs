//! The reasons for which a run's points wait, and until when: absent electors, and an unverified model.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use chrono::{DateTime, Local};
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::internal::Logbook;
use coordinatorless::names::Names;
use coordinatorless::store::Store;
use coordinatorless::types::{PeerId, Round, SECOND};
use serde::Serialize;

use crate::names::NameColumn;
use crate::output::{count, quoted};

#[derive(Serialize)]
pub(crate) struct AwaitedElector {
    id: PeerId,
    /// The member's part of the electorate, from 0 to 1.
    share: f64,
    /// The earliest Unix time at which this peer goes on without the member; `None` if it has not worked since the member went.
    lapses_at: Option<u64>,
}

/// A final model with so much unverified work that the run's end waits for a vote.
#[derive(Serialize)]
pub(crate) struct UnverifiedModel {
    /// An upper bound on the unverified tokens.
    tokens: u64,
    model_tokens: u64,
    /// The round of the last snapshot before that work.
    sound_round: Round,
    /// The author of most of the work that nobody could check, if that work alone holds the end.
    main_author: Option<PeerId>,
    /// The earliest Unix time at which this peer ends the run without a vote; `None` if it has not taken part since the wait began.
    accepted_at: Option<u64>,
}

/// Returns the Unix time from which a peer proposes the lapse of `round`.
fn lapse_time(logbook: &Logbook, chain: &ChainState, config: &RunConfig, round: Round) -> Option<u64> {
    let absence = chain
        .typed_settings(config)
        .steering
        .absence_secs
        .saturating_mul(SECOND);
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()?
        .as_micros()
        .try_into()
        .ok()?;
    Some(logbook.lapse_time(round, now, absence, chain.is_trained(config))? / SECOND)
}

fn local_time(unix_secs: u64) -> Option<String> {
    let time = DateTime::from_timestamp(unix_secs.try_into().ok()?, 0)?;
    Some(time.with_timezone(&Local).format("%Y-%m-%d %H:%M").to_string())
}

/// Describes the model if it holds the end of the run of the peer in `dir`.
pub(crate) fn unverified_model(dir: &Path, chain: &ChainState, config: &RunConfig) -> Result<Option<UnverifiedModel>> {
    let Some(held) = chain.held_end(config) else {
        return Ok(None);
    };
    let logbook = Logbook::read(&Store::open_read_only(dir)?)?;
    Ok(Some(UnverifiedModel {
        tokens: held.unverified_tokens,
        model_tokens: chain.model_tokens(),
        sound_round: held.sound_round,
        main_author: held.main_author,
        accepted_at: lapse_time(&logbook, chain, config, held.since),
    }))
}

/// Prints why the end waits, until when, and the two amendments that release it.
pub(crate) fn print_unverified(dir: &Path, model: &UnverifiedModel) {
    println!(
        "Members have trained up to {:.0}% of the model's {} without witnesses, and audits have found that work false or could not check it. So the last points wait.",
        100.0 * model.tokens as f64 / model.model_tokens.max(1) as f64,
        count(model.model_tokens, "token")
    );
    if let Some(author) = model.main_author {
        println!(
            "Ask {} to start its peer, so that the others can audit its work. If it refuses, add it to --set barred=ID,ID in the first command below.",
            author.short()
        );
    }
    let dir = quoted(dir);
    println!(
        "Start your peer with `murmur join`, and propose to train that work again, or to end the run with this model:"
    );
    println!(
        "  murmur propose --dir {dir} --restore {} --reason retrain",
        model.sound_round
    );
    println!("  murmur propose --dir {dir} --accept-model --reason accept");
    println!(
        "Members with more than 2/3 of the recent work must vote yes. If they cannot come together, keep one peer running with --no-training until they have. If their votes pass nothing, see `murmur reclaim --help`."
    );
    let deadline = model.accepted_at.and_then(local_time);
    println!(
        "Vote before {}. The peers that run then accept the model, and go on without the absent members.",
        deadline.as_deref().unwrap_or("the run's allowed absence is over")
    );
}

/// Returns the electors that the peer in `dir` waits for, the heaviest first.
pub(crate) fn awaited_electors(dir: &Path, chain: &ChainState, config: &RunConfig) -> Result<Vec<AwaitedElector>> {
    let Some(electors) = chain.electors() else {
        return Ok(Vec::new());
    };
    let logbook = Logbook::read(&Store::open_read_only(dir)?)?;
    let describe = |id: PeerId| {
        let attended = chain.last_attended_by(&id).unwrap_or_default();
        AwaitedElector {
            id,
            share: electors.weight_of(&id) as f64 / electors.total() as f64,
            lapses_at: lapse_time(&logbook, chain, config, attended.next()),
        }
    };
    let mut awaited: Vec<AwaitedElector> = chain.awaited_electors(config).into_iter().map(describe).collect();
    awaited.sort_by(|one, other| other.share.total_cmp(&one.share));
    Ok(awaited)
}

/// Prints whose signatures are missing, until when, and what the user can do.
pub(crate) fn print_awaited(dir: &Path, awaited: &[AwaitedElector]) {
    println!(
        "Points become final when members with more than 2/3 of the recent work have signed, and those with unaudited work have come. These signatures are missing:"
    );
    let names = Names::read(dir);
    let names = NameColumn::new(&names, awaited.iter().map(|elector| elector.id));
    for elector in awaited {
        let until = elector.lapses_at.and_then(local_time);
        let until = until.map(|time| format!(", awaited until {time}"));
        println!(
            "  {}  {:.0}% of the recent work{}",
            elector.id.short() + &names.cell(&elector.id),
            100.0 * elector.share,
            until.unwrap_or_default()
        );
    }
    println!(
        "Ask them to start their peers while yours runs; they need not come together. A member with unaudited work must meet a peer that has no --no-training. Once their time is over, the running peers go on without them. To start yours: murmur join --dir {}",
        quoted(dir)
    );
}
