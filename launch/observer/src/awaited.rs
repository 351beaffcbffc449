//! The reasons for which a run's points and amendments wait, and until when: absent members, and an unverified model.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Local};
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::config::RunConfig;
use coordinatorless::internal::{Logbook, Validators};
use coordinatorless::names::Names;
use coordinatorless::store::Store;
use coordinatorless::types::{PeerId, Round, SECOND};
use serde::{Deserialize, Serialize};

use crate::names::{NameColumn, label};
use crate::output::{count, quoted};

/// A sentence names at most this many members.
const NAMED: usize = 3;

/// A member for which points or an amendment wait.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AwaitedMember {
    id: PeerId,
    /// The member's part of the weight that decides, from 0 to 1.
    share: f64,
    pub is_absent: bool,
    /// Whether the amendment makes the member a validator, and so needs its yes whatever the others vote.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_nominee: bool,
    /// The earliest Unix time at which this peer goes on without the member; `None` if the member is no absent elector, or if this peer
    /// has not worked since the member went.
    lapses_at: Option<u64>,
}

/// One peer's knowledge of who is away, and since when.
pub struct Absences<'a> {
    store: &'a Store,
    chain: &'a ChainState,
    config: &'a RunConfig,
    /// Read only if somebody is awaited. Without it, no time is known.
    logbook: OnceCell<Option<Logbook>>,
}

impl<'a> Absences<'a> {
    pub fn new(store: &'a Store, chain: &'a ChainState, config: &'a RunConfig) -> Self {
        Self {
            store,
            chain,
            config,
            logbook: OnceCell::new(),
        }
    }

    /// Returns the Unix time from which this peer proposes the lapse of `round`.
    fn lapse_time(&self, round: Round) -> Option<u64> {
        let absence = self
            .chain
            .typed_settings(self.config)
            .steering
            .absence_secs
            .saturating_mul(SECOND);
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .ok()?
            .as_micros()
            .try_into()
            .ok()?;
        let is_trained = self.chain.is_trained(self.config);
        let logbook = self.logbook.get_or_init(|| Logbook::read(self.store).ok()).as_ref()?;
        Some(logbook.lapse_time(round, now, absence, is_trained)? / SECOND)
    }

    fn member_lapses_at(&self, id: &PeerId) -> Option<u64> {
        self.lapse_time(self.chain.last_attended_by(id)?.next())
    }

    /// Returns the electors for which points wait, the heaviest first.
    pub fn of_points(&self) -> Vec<AwaitedMember> {
        let Some(electors) = self.chain.electors() else {
            return Vec::new();
        };
        let describe = |id: PeerId| AwaitedMember {
            id,
            share: electors.weight_of(&id) as f64 / electors.total() as f64,
            is_absent: !self.chain.is_active(&id),
            is_nominee: false,
            lapses_at: self.member_lapses_at(&id),
        };
        heaviest_first(self.chain.awaited_electors(self.config).into_iter().map(describe))
    }

    /// Returns the members for whose `ballots` an amendment waits, the heaviest first. `alive` are the members that this peer hears.
    pub fn of_amendment(
        &self,
        amendment: &Amendment,
        ballots: &BTreeMap<PeerId, bool>,
        alive: &[PeerId],
    ) -> Vec<AwaitedMember> {
        let (part, of) = self.chain.needed_share(self.config, amendment);
        let mut shares = BTreeMap::new();
        for group in self.chain.deciders().groups(self.config, amendment) {
            let weight = |ballot: Option<&bool>| -> u128 {
                let members = group.iter().filter(|(id, _)| ballots.get(id) == ballot);
                members.map(|(_, weight)| u128::from(*weight)).sum()
            };
            let (yes, undecided) = (weight(Some(&true)), weight(None));
            let total = yes + undecided + weight(Some(&false));
            let passes = |weight: u128| weight * u128::from(of) > total * u128::from(part);
            if !passes(yes + undecided) {
                return Vec::new();
            }
            if !passes(yes) {
                // The electors come last, so their shares count for members that also vote.
                let awaited = group.iter().filter(|(id, _)| !ballots.contains_key(id));
                shares.extend(awaited.map(|(id, weight)| (*id, *weight as f64 / total as f64)));
            }
        }
        let nominees = Validators::of(self.chain).map_or_else(Vec::new, |all| all.nominees(amendment));
        heaviest_first(shares.into_iter().map(|(id, share)| {
            let is_absent = !alive.contains(&id);
            AwaitedMember {
                id,
                share,
                is_absent,
                is_nominee: nominees.contains(&id),
                lapses_at: self.member_lapses_at(&id).filter(|_| is_absent),
            }
        }))
    }

    /// Describes the model if it holds the run's end.
    pub(crate) fn unverified_model(&self) -> Option<UnverifiedModel> {
        let held = self.chain.held_end(self.config)?;
        Some(UnverifiedModel {
            tokens: held.unverified_tokens,
            model_tokens: self.chain.model_tokens(),
            sound_round: held.sound_round,
            main_author: held.main_author,
            accepted_at: self.lapse_time(held.since),
        })
    }
}

fn heaviest_first(members: impl Iterator<Item = AwaitedMember>) -> Vec<AwaitedMember> {
    let mut members: Vec<AwaitedMember> = members.collect();
    members.sort_by(|one, other| other.share.total_cmp(&one.share));
    members
}

/// Names the heaviest of these members, each with its share, and says until when an absent one is awaited.
fn in_words(awaited: &[AwaitedMember], dir: &Path) -> String {
    let names = Names::read(dir);
    let describe = |member: &AwaitedMember| {
        let absence = match member.lapses_at.and_then(local_time) {
            Some(time) => format!(", awaited until {time}"),
            None if member.is_absent => ", absent".to_owned(),
            None => String::new(),
        };
        let who = label(member.id, names.get(&member.id));
        match member.is_nominee {
            true => format!("{who}, a new validator{absence}"),
            false => format!("{who}, with {:.0}% of the weight{absence}", 100.0 * member.share),
        }
    };
    let mut words: Vec<String> = awaited.iter().take(NAMED).map(describe).collect();
    if awaited.len() > NAMED {
        words.push(format!(
            "and {}",
            count((awaited.len() - NAMED) as u64, "further member")
        ));
    }
    words.join("; ")
}

/// Says for whom the points of the peer in `dir` wait, until when, and what ends the wait sooner.
pub fn points_in_words(awaited: &[AwaitedMember], dir: &Path) -> Option<String> {
    (!awaited.is_empty()).then(|| {
        format!(
            "Final points wait for {}. To end the wait sooner, ask them to run `murmur join` while this peer runs.",
            in_words(awaited, dir)
        )
    })
}

/// Says the same of an amendment.
pub fn ballots_in_words(awaited: &[AwaitedMember], dir: &Path) -> Option<String> {
    let advice = if awaited.iter().any(|member| member.is_absent) {
        " To end the wait sooner, ask them to run `murmur join` and to vote."
    } else {
        ""
    };
    (!awaited.is_empty()).then(|| format!("It waits for {}.{advice}", in_words(awaited, dir)))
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

fn local_time(unix_secs: u64) -> Option<String> {
    let time = DateTime::from_timestamp(unix_secs.try_into().ok()?, 0)?;
    Some(time.with_timezone(&Local).format("%Y-%m-%d %H:%M").to_string())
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

/// Prints whose signatures are missing, until when, and what the user can do.
pub(crate) fn print_awaited(dir: &Path, awaited: &[AwaitedMember]) {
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
