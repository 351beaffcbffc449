//! The absent electors for which a run's points wait, and the times at which they lapse.

use std::path::Path;

use anyhow::Result;
use chrono::{DateTime, Local};
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::internal::Logbook;
use coordinatorless::names::Names;
use coordinatorless::store::Store;
use coordinatorless::types::{PeerId, SECOND};
use serde::Serialize;

use crate::names::NameColumn;
use crate::output::quoted;

#[derive(Serialize)]
pub(crate) struct AwaitedElector {
    id: PeerId,
    /// The member's part of the electorate, from 0 to 1.
    share: f64,
    /// The earliest Unix time at which this peer goes on without the member; `None` if it has not worked since the member went.
    lapses_at: Option<u64>,
}

/// Returns the electors that the peer in `dir` waits for, the heaviest first.
pub(crate) fn awaited_electors(dir: &Path, chain: &ChainState, config: &RunConfig) -> Result<Vec<AwaitedElector>> {
    let Some(electors) = chain.electors() else {
        return Ok(Vec::new());
    };
    let logbook = Logbook::read(&Store::open_read_only(dir)?)?;
    let absence_secs = chain.typed_settings(config).steering.absence_secs;
    let describe = |id: PeerId| {
        let attended = chain.last_attended_by(&id).unwrap_or_default();
        AwaitedElector {
            id,
            share: electors.weight_of(&id) as f64 / electors.total() as f64,
            lapses_at: logbook
                .time_of(attended.next())
                .map(|time| time / SECOND + absence_secs),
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
        let lapse = elector
            .lapses_at
            .and_then(|secs| DateTime::from_timestamp(secs.try_into().ok()?, 0));
        let until = lapse.map(|time| {
            format!(
                ", awaited until {}",
                time.with_timezone(&Local).format("%Y-%m-%d %H:%M")
            )
        });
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
