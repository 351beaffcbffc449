//! A successor takes over the model, the place in the schedule and the points of a run, and refuses what it
//! cannot continue.

use std::fs::{self, File};
use std::path::Path;

use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::{Account, Ledger};
use coordinatorless::config::{MAX_CONFIG, PREDECESSOR, RunConfig};
use coordinatorless::types::{Hash, PeerId};
use murmur::peer::context::RunContext;
use observer::carried::{self, Carried};
use observer::peer_dir::PeerDir;
use serde_json::Value;

use crate::common::{
    copy, decided, ends_within, json, leave, murmur, refused, run_file, said, status_says, stderr, until, up, wait,
};

/// A round has 128 tokens, and the run ends after four. Points become final without audits.
const RUN: &str = r#"
max_inner_steps = 2
schedule = { warmup_tokens = 128, total_tokens = 512 }
[membership]
round_batches = 2
finality_rounds = 4
[timing]
train_secs = 100
[verification]
audit_permille = 0
verdict_rounds = 2
[rewards]
flops_per_token = 1_000_000_000
"#;
const LONGER: &str = "--set training.schedule.total_tokens=100000";
const CPU: &str = "--threads 1 --device cpu";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn succeeds(home: &Path, line: &str) -> String {
    let output = murmur(home, &words(line));
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn report(home: &Path, line: &str) -> Value {
    serde_json::from_str(&succeeds(home, &format!("{line} --json"))).unwrap()
}

fn context(home: &Path, name: &str) -> RunContext {
    let dir = PeerDir::new(home.join(name));
    RunContext::open(dir.agreed_config().unwrap(), &dir, 1).unwrap()
}

/// Trains the run `first` to its end. Also writes `empty.toml`.
fn ended_run() -> tempfile::TempDir {
    let home = tempfile::tempdir().unwrap();
    run_file(home.path(), "first", RUN);
    fs::write(home.path().join("empty.toml"), "").unwrap();
    succeeds(home.path(), &format!("train run.toml --dir first {CPU}"));
    home
}

/// Checks that the run in `name` has taken over the points and the model of the run in `earlier`, and returns its
/// context. `earlier` must be no successor itself.
pub fn assert_succeeds(home: &Path, name: &str, earlier: &str) -> RunContext {
    let (paid, shown) = (
        report(home, &format!("payout --dir {earlier}")),
        report(home, &format!("ledger show --dir {name}")),
    );
    let sorted = |members: &Value| {
        let share = |member: &Value| ["id", "points", "address"].map(|field| member[field].to_string());
        let members = members.as_array().unwrap().iter();
        let mut shares: Vec<_> = members.filter(|member| member["points"] != 0).map(share).collect();
        shares.sort();
        shares
    };
    assert!(paid["points"].as_u64() > Some(0), "{paid}");
    assert_eq!(sorted(&shown["predecessor"]["members"]), sorted(&paid["members"]));
    let last = report(home, &format!("ledger verify --dir {earlier}"));
    assert_eq!(shown["predecessor"]["record"], last["record"]);
    let checked = report(home, &format!("ledger verify --dir {name} --predecessor {earlier}"));
    assert!(checked["ok"] == true && checked["model_checked"] == true, "{checked}");
    // Sponsors of the successor pay for none of these points.
    assert_eq!(report(home, &format!("payout --dir {name}"))["points"], 0);
    succeeds(home, &format!("ledger verify --dir {name}"));
    context(home, name)
}

#[test]
fn a_successor_with_a_longer_context_goes_on_where_its_predecessor_ended() {
    let home = ended_run();
    let home = home.path();
    let next = format!("train run.toml --continue first --dir second --set training.seq_len=512 {LONGER} {CPU}");
    let said = succeeds(home, &format!("{next} --rounds 1"));
    assert!(said.contains("training.seq_len from 32 to 512"), "{said}");
    let (first, second) = (context(home, "first"), assert_succeeds(home, "second", "first"));
    assert_eq!(second.architecture().context(), 512);
    // The rounds after the last training do not count.
    assert_eq!(
        second.training.outer_lr_and_beta(1),
        first.training.outer_lr_and_beta(5)
    );
    let founder = second.config.genesis[0].id;
    let task = ChainState::genesis(&second.config).training_task(&second.config, &founder, Default::default());
    assert_eq!((task.tokens_seen, founder), (512, first.config.genesis[0].id));
    let history = report(home, &format!("ledger show --dir second --member {founder}"));
    assert_eq!(history["carried"], report(home, "payout --dir first")["points"]);
    succeeds(home, "export --dir second model");
    let all = history["carried"].as_u64().unwrap() + history["points"].as_u64().unwrap();
    let contributors = fs::read_to_string(home.join("model/contributors.csv")).unwrap();
    assert!(contributors.contains(&format!(",{all},")), "{contributors}");

    // The same command continues the successor, also without its predecessor.
    fs::rename(home.join("first"), home.join("moved")).unwrap();
    succeeds(home, &format!("{next} --rounds 2"));
    assert_eq!(decided(home, "second").last().unwrap()["round"], 2);

    // An empty run file inherits everything, and the totals add up.
    succeeds(
        home,
        &format!("train empty.toml --continue second --dir third --rounds 1 {CPU}"),
    );
    let third = context(home, "third");
    let after = third.config.predecessor().unwrap();
    assert_eq!((after.tokens, after.trained_rounds), (512 + 2 * 2048, 6));
    assert_eq!(third.config.end_tokens(), Some(100_000));
    let carried = report(home, "ledger show --dir third")["predecessor"].clone();
    let own = report(home, &format!("ledger show --dir second --member {founder}"));
    assert!(own["points"].as_u64() > Some(0) && own["final"] == 0, "{own}");
    assert_eq!(
        [&carried["points"], &carried["provisional"]],
        [&own["carried"], &own["points"]]
    );
    succeeds(home, "export --dir third later");
    let last = report(home, &format!("ledger show --dir third --member {founder}"));
    let all: u64 = [&own["carried"], &own["points"], &last["points"]]
        .map(|one| one.as_u64().unwrap())
        .iter()
        .sum();
    let contributors = fs::read_to_string(home.join("later/contributors.csv")).unwrap();
    assert!(contributors.contains(&format!(",{all},")), "{contributors}");
    assert_stored_successor_is_right(home, &third.config);
    assert_eq!(third.training.outer_lr_and_beta(1), first.training.outer_lr_and_beta(7));
    assert_eq!(third.training.optimizer, second.training.optimizer);
    assert_eq!(
        (third.architecture(), &third.config.data),
        (second.architecture(), &second.config.data)
    );
    // The predecessor may go on afterwards.
    succeeds(home, &format!("{next} --rounds 3"));
    let checked = report(home, "ledger verify --dir third --predecessor second");
    assert_eq!(checked["model_checked"], true);
    let other = words("ledger verify --dir third --predecessor moved");
    refused(home, &other, 2, &["the predecessor is"]);

    let changed = |name: &str, set: &str| {
        let line = format!("train empty.toml --continue moved --dir {name} {LONGER} --set {set} --rounds 1 {CPU}");
        succeeds(home, &line);
        context(home, name).training
    };
    // A named rate holds for the whole run, and another algorithm gets the settings that suit it.
    let (fixed, beta) = (
        changed("fixed", "training.outer_lr=1.5"),
        first.training.outer_lr_and_beta(5).1,
    );
    assert_eq!([1, 1000].map(|round| fixed.outer_lr_and_beta(round)), [(1.5, beta); 2]);
    let diloco = changed("diloco", "training.algorithm=diloco");
    assert_eq!((diloco.outer_lr, diloco.outer_momentum, diloco.late), (0.7, 0.9, None));

    // Stages count the predecessor's tokens, too. A batch has 64.
    let stage = |(tokens, more)| {
        format!(
            "[[data.stages]]\nfrom_tokens = {tokens}\nmix = {{ main = {}, more = {more} }}\n",
            100 - more
        )
    };
    let stages = [(0, 10), (500, 20), (1152, 30)].map(stage).concat();
    let sets = "[[data.sets]]\nname = \"more\"\ntext = \"more.txt\"\n";
    fs::write(
        home.join("more.txt"),
        fs::read_to_string(home.join("text.txt")).unwrap().to_uppercase(),
    )
    .unwrap();
    fs::write(home.join("empty.toml"), format!("{sets}{stages}")).unwrap();
    changed("mixed", "name=mixed");
    let stages = context(home, "mixed").config.training["data"]["stages"].clone();
    assert_eq!(
        ["0", "10"].map(|batch| stages[batch]["more"].as_integer()),
        [Some(20), Some(30)]
    );

    // A run file that names only the first text does not drop the others silently.
    fs::write(home.join("one.toml"), "text = 'text.txt'").unwrap();
    let one = format!("train one.toml --continue mixed --dir one --rounds 1 {CPU}");
    refused(home, &words(&one), 2, &["data sets more", "data.sets=[]"]);
    succeeds(home, &format!("{one} --set data.sets=[]"));

    assert_false_claims_are_found(home, &second.config);
}

/// Checks a successor of the run in `second` that is like `config`, but carries only final points, as stored ones do.
fn assert_stored_successor_is_right(home: &Path, config: &RunConfig) {
    let (stored, mut config) = (PeerDir::new(home.join("stored")), config.clone());
    stored.create().unwrap();
    let points = fs::read(home.join("second/carried.json")).unwrap();
    config.training[PREDECESSOR]["points"] = Hash::of(&points).to_string().into();
    stored.write_run_config(&config).unwrap();
    fs::write(Carried::path(&stored), points).unwrap();
    succeeds(home, "ledger verify --dir stored --predecessor second");
}

/// Writes the settings of successors of the run in `moved` that claim something else than `honest`.
fn assert_false_claims_are_found(home: &Path, honest: &RunConfig) {
    let liar = PeerDir::new(home.join("liar"));
    liar.create().unwrap();
    let points = fs::read(home.join("second/carried.json")).unwrap();
    let more = String::from_utf8(points.clone())
        .unwrap()
        .replace("\"points\":", "\"points\":1");
    let hash = |bytes: &[u8]| toml::Value::from(Hash::of(bytes).to_string());
    for (key, value, file, fault) in [
        ("points", hash(more.as_bytes()), more.as_bytes(), "other points"),
        ("points", hash(&points), more.as_bytes(), "carried.json"),
        ("tokens", 128.into(), &points[..], "another place"),
        ("start", hash(b"another model"), &points[..], "another model"),
    ] {
        let mut config = honest.clone();
        match key {
            "start" => config.model[key] = value,
            _ => config.training[PREDECESSOR][key] = value,
        }
        liar.write_run_config(&config).unwrap();
        fs::write(Carried::path(&liar), file).unwrap();
        let output = murmur(home, &words("ledger verify --dir liar --predecessor moved --json"));
        assert_eq!((output.status.code(), &json(&output)["ok"]), (Some(1), &false.into()));
        assert!(stderr(&output).contains(fault), "{}", stderr(&output));
    }
}

#[test]
fn a_successor_that_cannot_be_is_refused_with_the_reason() {
    let home = ended_run();
    let home = home.path();
    let refuses = |options: &str, reason: &str| {
        let line = format!("new {options} --unsafe-economics --relay none --bind 127.0.0.1:0 --rounds 1");
        refused(home, &[&words(&line)[..], &["--dir", "next"]].concat(), 2, &[reason]);
        assert!(!home.join("next").exists(), "{options}");
    };
    for (set, reason) in [
        ("model.dim=64", "model.dim is 64, and the predecessor's model has 32"),
        ("model=demo", "keeps the model's shape"),
        ("model.from=first", "leave this key out"),
        ("tokenizer=gpt2", "another tokenizer"),
        ("training.seq_len=64", "text is missing"),
        ("name=same", "already trained on 512"),
        ("stewards=3fa9", "64 hexadecimal digits"),
        ("steward_wait_secs=soon", "steward_wait_secs"),
    ] {
        refuses(&format!("empty.toml --continue first --set {set}"), reason);
    }
    refuses("run.toml --continue first/data", "not the directory of a peer");
    let same = words("train run.toml --continue first --dir first");
    refused(home, &same, 2, &["a directory of its own"]);

    copy(&home.join("first"), &home.join("partial"));
    fs::remove_file(home.join("partial/data/train-00000.bin")).unwrap();
    refuses(
        &format!("empty.toml --continue partial {LONGER}"),
        "of the predecessor's text",
    );
    let lock = File::open(home.join("first/lock")).unwrap();
    lock.lock().unwrap();
    refuses("empty.toml --continue first", "is running");
}

#[test]
fn validators_open_no_successor_of_a_run_that_was_not_open() {
    let home = ended_run();
    let home = home.path();
    let validated = "--set validators=self";
    let new =
        "new run.toml --unsafe-economics --set verification.audit_permille=100 --set verification.verdict_rounds=8";
    for (name, kind) in [
        ("private", "--private --steward self"),
        ("validated", "--private --set validators=self"),
        ("open", "--open"),
    ] {
        let mut founder = up(home, name, &words(&format!("{new} {kind}")));
        assert_eq!(ends_within(&mut founder.0, 150), Some(0), "{}", said(home, name));
    }
    for (earlier, options, is_open) in [
        ("first", validated, false),
        ("private", validated, false),
        ("private", "--open", true),
        ("validated", "", false),
        ("validated", "--open", true),
        ("open", "", true),
        ("open", "--private", false),
        ("open", "--set open=false", false),
    ] {
        let name = format!("after-{earlier}{}", options.replace(' ', ""));
        let line = format!("{new} --continue {earlier} {LONGER} --set training.end_tokens=never {options}");
        let founder = up(home, &name, &words(line.trim_end()));
        wait(home, &name, &["round>=1"]);
        let steering = context(home, &name).config.to_typed().steering;
        assert_eq!(steering.open, is_open, "{line}");
        assert_eq!(steering.validators.len(), 1, "{line}");
        assert_eq!(steering.inviters, steering.validators, "{line}");
        leave(home, &name, founder);
        let told = said(home, &name);
        assert_eq!(told.contains("predecessor was private"), options == "--open", "{told}");
        assert_eq!(
            told.contains("predecessor had stewards"),
            earlier == "private",
            "{told}"
        );
        assert!(told.contains("this peer is a validator, so the run waits"), "{told}");
    }
}

#[test]
fn a_member_of_a_successor_gets_its_stewards_and_its_carried_points() {
    let home = ended_run();
    let home = home.path();
    let other = PeerDir::new(home).key().unwrap().id();
    let options = |address| format!("payout_address = '{address}'\nmax_upload = 90000000");
    fs::write(home.join("first/peer.toml"), options("founders-address")).unwrap();
    fs::write(home.join("peer.toml"), options("members-address")).unwrap();
    let line = format!(
        "new run.toml --continue first {LONGER} --set training.end_tokens=never --unsafe-economics --steward self \
        --set stewards=[\"{other}\"] --set steward_wait_secs=2min"
    );
    let _founder = up(home, "founder", &words(&line));
    let ticket = || murmur(home, &["ticket", "--dir", "founder"]);
    until(home, "a ticket", 120, || ticket().status.success());
    let ticket = String::from_utf8(ticket().stdout).unwrap();
    let _member = up(home, "member", &["join", ticket.trim(), "--continue", "."]);
    wait(home, "member", &["round>=1"]);
    for name in ["founder", "member"] {
        let kept = PeerDir::new(home.join(name)).own_settings().unwrap();
        assert_eq!(kept.payout_address, Some(format!("{name}s-address")));
        assert_eq!(kept.max_upload.map(|rate| rate.0), Some(90_000_000));
    }
    assert_eq!(PeerDir::new(home.join("member")).key().unwrap().id(), other);
    let carried = |name| report(home, &format!("ledger show --dir {name}"))["predecessor"].clone();
    assert!(carried("member")["points"].as_u64() > Some(0));
    assert_eq!(carried("member"), carried("founder"));
    let config = context(home, "member").config;
    assert_eq!(config.to_typed().steering.inviters, []);
    let mut stewards = vec![config.genesis[0].id, other];
    stewards.sort();
    assert_eq!(
        (
            config.to_typed().steering.stewards,
            config.to_typed().steering.wait_secs
        ),
        (stewards, 120.0)
    );
}

#[test]
fn a_successor_has_the_amended_settings_and_the_tokens_that_a_rollback_has_left() {
    let home = ended_run();
    let home = home.path();
    let line = "new run.toml --continue first --set training.end_tokens=never --unsafe-economics --steward self";
    // A paused peer saves its model with each record, and these come every `collect_secs`.
    let second = up(
        home,
        "second",
        &words(&format!("{line} --private --set timing.train_secs=2")),
    );
    wait(home, "second", &["round>=2"]);
    let barred = PeerId([7; 32]);
    let sets = format!("--set training.optimizer.lr=0.0005 --set paused=true --set barred={barred}");
    succeeds(
        home,
        &format!("propose --dir second --restore 0 {sets} --reason spike --yes"),
    );
    let version = || serde_json::from_slice::<Value>(&fs::read(home.join("second/snapshots/current.json")).unwrap());
    let start = context(home, "second").config.model["start"].clone();
    until(home, "the first model", 150, || {
        // Before the rollback, the disk may still have the same model from round 0.
        let saved = version().unwrap();
        saved["round"].as_u64() > Some(2) && saved["model_root"].as_str() == start.as_str()
    });
    leave(home, "second", second);
    let line = format!("train empty.toml --continue second --dir third --set timing.train_secs=100 --rounds 1 {CPU}");
    succeeds(home, &line);
    let third = context(home, "third");
    let steering = third.config.to_typed().steering;
    assert_eq!(
        [steering.stewards, steering.barred],
        [[third.config.genesis[0].id], [barred]]
    );
    // The same command continues the successor, and another one can leave both out.
    succeeds(home, &line);
    succeeds(
        home,
        &format!("{} --set stewards=[] --set barred=[]", line.replace("third", "plain")),
    );
    let plain = context(home, "plain").config.to_typed().steering;
    assert!(plain.stewards.is_empty() && plain.barred.is_empty());
    assert_eq!(
        (third.training.optimizer.lr, third.config.inherited_tokens()),
        (0.0005, 512)
    );
    assert_eq!(third.config.model["start"], start);

    assert_eq!(third.config.to_typed().steering.inviters, [third.config.genesis[0].id]);
    assert_eq!(decided(home, "third")[0]["tokens"], 128, "the pause is not inherited");
    succeeds(home, "ledger verify --dir third --predecessor second");
}

#[test]
fn a_key_that_the_predecessor_has_barred_cannot_join_its_successor() {
    let home = ended_run();
    let home = home.path();
    let cheat = PeerDir::new(home.join("cheat"));
    cheat.create().unwrap();
    let id = cheat.key().unwrap().id();
    let endless = "--set training.end_tokens=never";
    succeeds(
        home,
        &format!("train run.toml --continue first --dir second {endless} --set barred={id} --rounds 1 {CPU}"),
    );
    let line = format!("new run.toml --continue second {endless} --unsafe-economics --set timing.train_secs=2");
    let _founder = up(home, "founder", &words(&line));
    wait(home, "founder", &["round>=1"]);
    let ticket = succeeds(home, "ticket --dir founder");
    let _cheat = up(home, "cheat", &["join", ticket.trim()]);
    until(home, "the key hears of its ban", 150, || {
        status_says(home, "cheat", &["removed this peer"])
    });
    // A member that asks later is admitted.
    let _member = up(home, "member", &["join", ticket.trim()]);
    wait(home, "member", &["members>=2", "healthy"]);
    let accounts = report(home, "ledger show --dir founder")["members"].to_string();
    assert!(!accounts.contains(&id.to_string()), "{accounts}");
}

#[test]
fn the_points_of_more_members_than_the_settings_could_hold_are_carried() {
    let (mut accounts, mut carried) = (Vec::new(), Carried::default());
    for number in 0..5000_u64 {
        let account = accounts.push_mut(Account::new(PeerId(Hash::of(&number.to_le_bytes()).0)));
        (account.vested, account.contested, account.address) = (1 << 50, number.into(), "0".repeat(42));
    }
    let ledger = Ledger::of(0, accounts);
    carried.add(&ledger);
    carried.add(&ledger);
    let length = carried.to_bytes().len();
    assert!(
        length > MAX_CONFIG && length as u64 * 80 < carried::MAX_BYTES,
        "{length}"
    );
    for account in ledger.accounts() {
        assert_eq!(u128::from(carried.points_of(&account.id)), 2 * account.final_points());
    }
}
