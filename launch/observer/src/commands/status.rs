//! `murmur status` and `wait`: they read the files that a peer writes, so they need no connection to it.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Args;
use coordinatorless::names::{Name, Names};
use coordinatorless::types::PeerId;
use serde::Serialize;

use super::payout::own::OwnMoney;
use crate::about::RunNotice;
use crate::amendments::Amendments;
use crate::end::RunEnded;
use crate::events::{Diagnosed, MemberStatus, Status, now};
use crate::health::Cause;
use crate::held_out::HeldOutLosses;
use crate::names::{NameColumn, named, short_ids};
use crate::outlook::Outlook;
use crate::output::{Bytes, count, print_json, ruined, thousands, usage};
use crate::peer_dir::{Absence, DirArg, PeerDir};
use crate::peer_view::{Activity, PeerView};
use crate::phase::PeerPhase;
use crate::roles::Roles;
use crate::sets::SetStatus;
use crate::slots;

/// How often `murmur wait` reads the status.
const POLL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    pub dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
}

/// The bytes that a peer has sent and received over all its starts.
#[derive(Serialize)]
struct Totals {
    total: u64,
    /// `day`, `week` or `month`.
    period: String,
    in_period: u64,
    limit: Option<u64>,
}

/// The output of `--json`.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: Diagnosed,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    names: BTreeMap<PeerId, Name>,
    #[serde(skip_serializing_if = "Roles::is_empty")]
    roles: Roles,
    #[serde(skip_serializing_if = "Option::is_none")]
    notice: Option<RunNotice>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<RunEnded>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sets: Vec<SetStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    held_out: Option<HeldOutLosses>,
    amendments: Amendments,
    running: bool,
    phase: PeerPhase,
    #[serde(skip_serializing_if = "Option::is_none")]
    outlook: Option<Outlook>,
    traffic: Totals,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    offers: Vec<OwnMoney>,
}

pub fn status(args: &StatusArgs) -> Result<()> {
    let dir = slots::find(&args.dir).or_else(|error| args.dir.or_joining(error))?;
    let peer = PeerView::read(&dir);
    let status = peer.require_status()?.clone();
    let limit = peer.settings.traffic_limit();
    let totals = Totals {
        total: peer.traffic.total,
        period: limit.period.to_string(),
        in_period: peer.traffic.within(limit.period, now()),
        limit: limit.bytes,
    };
    let offers = OwnMoney::read(&dir, status.me.id, status.me.points.into());
    let about = peer.about.clone().unwrap_or_default();
    if args.json {
        // Scripts read the last speed and members of a peer that has finished. `running` tells them that these are old.
        let mut shown = peer.written.filter(|_| !peer.is_live).unwrap_or_else(|| status.clone());
        (shown.ticket, shown.health) = (status.ticket.clone(), status.health.clone());
        return print_json(&Report {
            status: Diagnosed::of(shown, dir.path()),
            names: peer.names.all(),
            roles: about.roles,
            notice: about.notice,
            ended: peer.ended,
            sets: peer.sets,
            held_out: peer.losses,
            amendments: peer.amendments,
            running: peer.is_live,
            phase: peer.phase,
            outlook: peer.outlook,
            traffic: totals,
            offers,
        });
    }
    print_status(&status, &peer);
    offers.iter().for_each(OwnMoney::print);
    print_own(&status, &peer, &totals);
    let ids = Vec::from_iter(status.members.iter().map(|member| member.id));
    let names = NameColumn::with_roles(&peer.names, &about.roles, &ids);
    status.members.iter().for_each(|member| print_member(member, &names));
    if status.round == 0 && peer.is_live {
        println!("  Peers that have joined appear here after round 1.");
    }
    peer.sets.iter().for_each(|set| println!("set      {}", set.in_words()));
    print_amendments(
        &peer.amendments,
        args.dir.dir.as_deref().unwrap_or(dir.path()),
        &peer.names,
    );
    peer.next_steps().iter().for_each(|step| println!("next     {step}"));
    Ok(())
}

/// The most amendments that `murmur status` lists of those that have passed.
const PASSED_SHOWN: usize = 5;

fn print_amendments(all: &Amendments, dir: &Path, names: &Names) {
    let ids = |ids: &[PeerId]| named(&short_ids(ids.iter().copied()), names);
    if !all.stewards.is_empty() {
        println!("stewards {}", ids(&all.stewards));
    }
    if !all.follows.is_empty() {
        println!(
            "follows  {}: this peer votes yes if most of them do, unless you object",
            ids(&all.follows)
        );
    }
    for passed in &all.passed[all.passed.len().saturating_sub(PASSED_SHOWN)..] {
        let (id, words) = (passed.motion.id.short(), named(&passed.motion.in_words(), names));
        println!("amended  {id} in round {}: {words}", passed.round);
    }
    for open in &all.open {
        let (id, author) = (open.motion.id.short(), ids(&[open.motion.author]));
        println!("open     {id} by {author}: {}", named(&open.motion.in_words(), names));
        println!("         {}", open.standing(dir, now()));
    }
}

fn print_status(status: &Status, peer: &PeerView) {
    let state = match peer.activity() {
        state @ (Activity::Starting | Activity::NotWorking | Activity::Stopped) => {
            format!("{}; this was its last state", state.word())
        }
        state => state.word().to_owned(),
    };
    println!("run      {} ({}), {state}", status.name, status.run.short());
    if let Some(notice) = peer.about.as_ref().and_then(|about| about.notice.as_ref()) {
        println!("notice   {}", notice.in_words());
    }
    match status.branch {
        0 => println!("round    {}", peer.shown_round()),
        branch => println!("round    {}, branch {branch}", peer.shown_round()),
    }
    if let Some(ended) = &peer.ended {
        println!("end      {}", ended.in_words());
    }
    if let Some(health) = &status.health {
        println!("health   {}", health.text);
    }
    if let Some(loss) = status.loss {
        println!("loss     {loss:.4} in training");
    }
    match (&peer.losses, status.val_loss) {
        (Some(losses), _) => losses.lines().for_each(|line| println!("held out {line}")),
        // Earlier releases kept only the latest loss.
        (None, Some(loss)) => println!("held out {loss:.4}"),
        (None, None) => {}
    }
    if let Some(answers) = peer.losses.as_ref().and_then(|losses| losses.answers.as_ref()) {
        println!("answers  {answers}");
    }
    println!(
        "tokens   {}, {} per second",
        thousands(status.tokens),
        thousands(status.tokens_per_sec as u64)
    );
}

/// Prints the run's progress, and the lines about this peer.
fn print_own(status: &Status, peer: &PeerView, totals: &Totals) {
    let (outlook, names) = (peer.outlook.as_ref(), &peer.names);
    if let Some(progress) = outlook.and_then(|outlook| outlook.progress(status.tokens_per_sec)) {
        println!("progress {progress}");
    }
    println!(
        "me       {}: {}, {} per hour",
        status.me.id.short(),
        count(status.me.points, "point"),
        thousands(status.me.earning_per_hour as u64)
    );
    outlook.inspect(|outlook| println!("points   {}", outlook.points()));
    if let Some(share) = status.me.utilisation {
        println!("busy     {:.0}% of the last rounds spent training", 100.0 * share);
    }
    println!(
        "traffic  {} sent, {} received; {} of updates and snapshots on disk",
        Bytes(status.me.upload),
        Bytes(status.me.download),
        Bytes(status.me.disk)
    );
    if totals.total > 0 {
        let limit = totals
            .limit
            .map_or(String::new(), |limit| format!(" of {}", Bytes(limit)));
        println!(
            "         over all starts: {}{limit} this {}, {} in all",
            Bytes(totals.in_period),
            totals.period,
            Bytes(totals.total)
        );
    }
    if let Some(copies) = peer.copies() {
        println!("copies   {copies}");
    }
    if status.me.text.fetched > 0 {
        println!(
            "text     {} fetched; training waited {:.1} s for it",
            Bytes(status.me.text.fetched),
            status.me.text.waited_secs
        );
    }
    if let Some(standing) = outlook.map(|outlook| &outlook.standing) {
        let ticket = status.ticket.as_ref().map(|_| &standing.ticket);
        let founder = ticket.and(standing.founder.as_ref());
        let seats = standing.seats.as_ref().map(|seats| seats.in_words());
        for (label, text) in [
            ("place", standing.place.as_ref()),
            ("seats", seats.as_ref()),
            ("ticket", ticket),
            ("founder", founder),
            ("votes", standing.validators.as_ref()),
        ] {
            text.filter(|text| !text.is_empty())
                .inspect(|text| println!("{label:<8} {}", named(text, names)));
        }
    }
    if let Some(margins) = outlook.and_then(|outlook| outlook.margins) {
        println!("margins  {}", margins.in_words());
    }
    println!("members");
}

fn print_member(member: &MemberStatus, names: &NameColumn<'_>) {
    let last = member.last_round.map_or("never counted".to_owned(), |round| {
        format!("last counted in round {round}")
    });
    let speed = member
        .gflops
        .map_or(String::new(), |gflops| format!("  at least {gflops:.1} GFLOP/s"));
    println!(
        "  {}  {:>5.1}% of the votes  {:>12} tokens  {:>10} points  {last}{speed}  {}",
        member.id.short() + &names.cell(&member.id),
        100.0 * member.weight,
        thousands(member.tokens),
        thousands(member.points),
        if member.state == "unknown" { "" } else { &member.state }
    );
}

#[derive(Debug, Args)]
pub struct WaitArgs {
    #[command(flatten)]
    pub dir: DirArg,
    /// Condition to wait for: `healthy`, `ended`, or round, members, loss, val_loss or tokens, compared with >=, <=, >, < or ==. Repeat it to wait for several.
    #[arg(long, required = true, value_name = "CONDITION")]
    pub until: Vec<Condition>,
    /// Seconds after which to give up, with exit code 1.
    #[arg(long, default_value_t = 3600.0, value_name = "SECS")]
    pub timeout: f64,
    /// Also give up if the peer has stopped, and does not start again within so many seconds.
    #[arg(long, value_name = "SECS")]
    patience: Option<f64>,
}

/// Waits until all conditions hold. The peer's directory need not exist yet.
pub fn wait(args: &WaitArgs) -> Result<()> {
    if !(args.timeout > 0.0 && args.timeout <= 1e7) {
        return Err(usage(format!(
            "--timeout {}: expected seconds, above 0 and at most 10000000",
            args.timeout
        )));
    }
    let given = args.dir.dir.as_deref().map(PeerDir::new);
    if let Some(file) = given.as_ref().map(PeerDir::path).filter(|path| path.is_file()) {
        return Err(usage(format!(
            "--dir {}: this is a file; name a peer's directory",
            file.display()
        )));
    }
    let deadline = Instant::now() + Duration::from_secs_f64(args.timeout);
    let (mut written, mut absence) = (None, Absence::default());
    loop {
        let dir = match &given {
            Some(dir) => Some(slots::newest(dir).unwrap_or_else(|| dir.clone())),
            None => PeerDir::only()?.or_else(|| PeerDir::joining(None)),
        };
        let peer = dir.as_ref().map(PeerView::read).unwrap_or_default();
        if args.until.iter().any(|condition| condition.text.trim() == "ended") {
            must_end_well(&peer)?;
        }
        let round = peer.shown_round();
        let ended = peer.ended.as_ref();
        // The process of a peer in a container is invisible here, but a new status shows that it lives.
        let mut is_new = |status: &Status| {
            written
                .replace(status.updated)
                .is_some_and(|before| before != status.updated)
        };
        // The last status of a run that has ended stays true.
        let status = peer
            .written
            .as_ref()
            .filter(|status| ended.is_some() || is_new(status))
            .or(peer.status.as_ref());
        let open = args.until.iter().find(|condition| {
            !status.is_some_and(|status| condition.holds(status, ended.is_some()) || condition.names_round(round))
        });
        let Some(open) = open else { return Ok(()) };
        if let Some(ended) = ended {
            bail!(
                "the run has ended in round {} without reaching {}",
                ended.trained_round,
                open.text
            );
        }
        // A cluster may take long to start its next task.
        if let Some(dir) = dir.as_ref().filter(|_| !given.as_ref().is_some_and(PeerDir::has_slots))
            && args
                .patience
                .is_some_and(|secs| absence.secs(dir.path()) > secs.max(0.0))
        {
            bail!(
                "the peer in {} has stopped at round {round} without reaching {}. Start it again, or raise --patience",
                dir.path().display(),
                open.text
            );
        }
        if Instant::now() >= deadline {
            let place = dir.map_or("the default place".to_owned(), |dir| dir.path().display().to_string());
            let state = match status {
                None => format!("it {}", peer.before_status()),
                Some(status) if status.is_listening() => format!(
                    "it is at round {round}, with {}",
                    count(status.members.len() as u64, "member")
                ),
                Some(_) if peer.phase == PeerPhase::Running => format!("it is at round {round}, and reports nothing"),
                Some(_) => format!("it is at round {round}, and {}", peer.phase.in_words()),
            };
            bail!(
                "the peer in {place} did not reach {} within {} s: {state}",
                open.text,
                args.timeout
            );
        }
        std::thread::sleep(POLL);
    }
}

/// Fails if the run has ended with a ruined model, or waits in the pause of a failed repair and nobody has proposed to go on.
fn must_end_well(peer: &PeerView) -> Result<()> {
    if let Some(ended) = peer.ended.as_ref().filter(|ended| ended.ruin.is_some()) {
        return Err(ruined(ended.in_words()));
    }
    let is_left = peer.amendments.paused && peer.amendments.open.is_empty();
    let status = peer.written.clone().filter(|_| is_left);
    match status.and_then(|status| Diagnosed::of(status, &peer.dir).health) {
        Some(health) if health.cause == Cause::RepairFailed => Err(ruined(health.text)),
        _ => Ok(()),
    }
}

/// A condition on a peer's status, such as `round>=10`.
#[derive(Clone, Debug)]
pub struct Condition {
    text: String,
    field: Field,
    relation: Relation,
    value: f64,
}

/// Takes a number from a status, given whether the run has ended.
type Field = fn(&Status, bool) -> Option<f64>;
type Relation = fn(&f64, &f64) -> bool;

impl FromStr for Condition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "{text:?} is not a condition; write healthy or ended, or compare round, members, loss, val_loss or tokens with >=, <=, >, < or ==, as in 'round>=10'"
            )
        };
        let relations: [(&str, Relation); 5] = [
            (">=", f64::ge),
            ("<=", f64::le),
            ("==", f64::eq),
            (">", f64::gt),
            ("<", f64::lt),
        ];
        let compared = relations
            .into_iter()
            .find_map(|(sign, relation)| Some((text.split_once(sign)?, relation)));
        // A word without a comparison stands for a field that is 1 if the word holds.
        let ((name, value), relation) = compared.unwrap_or(((text, "1"), f64::eq));
        let field: Field = match (name.trim(), compared) {
            ("healthy", None) => |status, _| Some(status.is_healthy().into()),
            ("ended", None) => |_, has_ended| Some(has_ended.into()),
            ("round", Some(_)) => |status, _| Some(status.round as f64),
            ("members", Some(_)) => {
                |status, has_ended| (has_ended || status.is_listening()).then_some(status.members.len() as f64)
            }
            ("loss", Some(_)) => |status, _| status.loss,
            ("val_loss", Some(_)) => |status, _| status.val_loss,
            ("tokens", Some(_)) => |status, _| Some(status.tokens as f64),
            _ => return Err(wrong()),
        };
        let value = crate::typed::number(value).ok().and_then(|value| value.parse().ok());
        Ok(Self {
            text: text.to_owned(),
            field,
            relation,
            value: value.ok_or_else(wrong)?,
        })
    }
}

impl PartialEq for Condition {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Condition {
    /// Whether this condition asks for exactly this round. It then also holds while the run closes.
    fn names_round(&self, round: u64) -> bool {
        let name = self.text.split_once("==").map(|(name, _)| name.trim());
        name == Some("round") && self.value == round as f64
    }

    fn holds(&self, status: &Status, has_ended: bool) -> bool {
        (self.field)(status, has_ended).is_some_and(|found| (self.relation)(&found, &self.value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::example_status;
    use crate::health::{Health, State};

    #[test]
    fn conditions_may_have_spaces_and_malformed_ones_are_refused() {
        let health = Health {
            state: State::Healthy,
            text: String::new(),
        };
        let status = Status {
            val_loss: Some(2.1),
            health: Some(health),
            ..example_status()
        };
        let holds = |text: &str| text.parse::<Condition>().unwrap().holds(&status, false);
        assert_eq!(
            [" val_loss <= 2.1", "healthy", "round==1", "round>=1", "tokens<1k"].map(holds),
            [true; 5]
        );
        assert_eq!(
            ["val_loss<2.1", "val_loss<=2", "ended", "round>1", "loss<9"].map(holds),
            [false; 5]
        );
        for wrong in [
            "healthy>=1",
            "",
            "round",
            "round>=",
            "round>=ten",
            "rounds>=1",
            "round=>1",
            "loss<nan",
        ] {
            assert!(wrong.parse::<Condition>().is_err(), "{wrong}");
        }
    }
}
