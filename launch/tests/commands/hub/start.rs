//! New members get the start model from their cache, their Hub or other peers, and keep it once, as it was published.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use murmur::model::source::load_start_model;
use observer::allowance::LocalTime;
use observer::events::now;
use observer::peer_dir::PeerDir;
use observer::rest::Traffic;
use serde_json::{Map, Value, json};
use trainer::checkpoint::{Dtype, export_hf_as, import};
use trainer::config::{Family, ModelConfig};
use trainer::model::{Layout, init_flat};

use super::server::{COMMIT, Server};
use crate::common::{self, Running, ends_within, said, spawn_peer, stderr, until, wait};

const SHARDS: [&str; 2] = ["a.safetensors", "b.safetensors"];
const RUN: &str =
    "text = 'text.txt'\n[training]\nseq_len = 32\nbatch_sequences = 2\nmax_inner_steps = 2\nlora.rank = 2";

/// Writes a tiny model in two shards.
fn publish(folder: &Path, family: Family, dtype: Dtype) {
    let config = ModelConfig {
        family,
        dim: 32,
        layers: 2,
        heads: 2,
        kv_heads: 2,
        ffn: 256,
        tied_embeddings: true,
        ..ModelConfig::demo()
    };
    let (params, vocabulary) = (init_flat(&config, 0), datasets::Vocabulary::bytes());
    export_hf_as(
        dtype,
        folder,
        &config,
        &Layout::new(&config),
        &params,
        vocabulary.files(),
    )
    .unwrap();
    let whole = fs::read(folder.join("model.safetensors")).unwrap();
    fs::remove_file(folder.join("model.safetensors")).unwrap();
    let (len, rest) = whole.split_first_chunk().unwrap();
    let (header, data) = rest.split_at(u64::from_le_bytes(*len) as usize);
    let mut tensors: Map<String, Value> = serde_json::from_slice(header).unwrap();
    tensors.remove("__metadata__");
    let (mut shards, mut index) = (SHARDS.map(|_| (Map::new(), Vec::<u8>::new())), Map::new());
    for (at, (name, mut tensor)) in tensors.into_iter().enumerate() {
        let [first, end] = [0, 1].map(|i| tensor["data_offsets"][i].as_u64().unwrap() as usize);
        let (header, bytes) = &mut shards[at % 2];
        tensor["data_offsets"] = json!([bytes.len(), bytes.len() + end - first]);
        bytes.extend(&data[first..end]);
        index.insert(name.clone(), json!(SHARDS[at % 2]));
        header.insert(name, tensor);
    }
    for (name, (header, bytes)) in SHARDS.into_iter().zip(shards) {
        let header = json!(header).to_string().into_bytes();
        let file = [&(header.len() as u64).to_le_bytes()[..], &header, &bytes].concat();
        fs::write(folder.join(name), file).unwrap();
    }
    let index = json!({"weight_map": index}).to_string();
    fs::write(folder.join("model.safetensors.index.json"), index).unwrap();
    fs::write(folder.join("notice"), "Pass it on.").unwrap();
}

fn files_in(folder: &Path) -> Vec<(String, Vec<u8>)> {
    let read = |entry: fs::DirEntry| {
        (
            entry.file_name().into_string().unwrap(),
            fs::read(entry.path()).unwrap(),
        )
    };
    let mut files: Vec<_> = fs::read_dir(folder).unwrap().flatten().map(read).collect();
    files.sort();
    files
}

/// A run of the model `hf://a/b`, whose members each have a Hub and caches of their own.
struct Run<'a> {
    home: &'a Path,
    ticket: String,
}

impl Run<'_> {
    fn hub(&self) -> Server {
        Server::start(files_in(&self.home.join("model")))
    }

    fn command(&self, hub: &Server, name: &str, args: &[&str]) -> Command {
        let local = ["--dir", name, "--threads", "1", "--device", "cpu"];
        let mut command = hub.murmur(self.home, &[args, &local].concat());
        command.env("XDG_CACHE_HOME", self.cache(name));
        command.env("HF_TOKEN", format!("token-of-{name}"));
        command
    }

    fn cache(&self, name: &str) -> PathBuf {
        self.home.join(format!("{name}-cache"))
    }

    fn spawn(&self, name: &str, command: Command) -> Running {
        spawn_peer(command, self.home, name, "127.0.0.1:0", "join")
    }

    /// Joins, and checks that the member has the published files and nothing beside them.
    fn join_with(&self, name: &str, command: Command) -> Running {
        let (peer, dir) = (self.spawn(name, command), self.home.join(name));
        until(self.home, name, 90, || dir.join("run.toml").exists());
        let mut published = files_in(&self.home.join("model"));
        published.retain(|(name, _)| SHARDS.contains(&name.as_str()));
        assert!(files_in(&dir.join("start")) == published, "{}", said(self.home, name));
        assert!(!dir.join("start.safetensors").exists());
        assert_eq!(fs::read(dir.join("base/notice")).unwrap(), b"Pass it on.");
        peer
    }

    /// Joins, and returns what the member has printed.
    fn join(&self, hub: &Server, name: &str) -> String {
        self.join_with(name, self.command(hub, name, &["join", &self.ticket]));
        said(self.home, name)
    }

    /// Returns whether the member's first shard takes no room besides `other`.
    fn shares(&self, name: &str, other: &Path) -> bool {
        let own = self.home.join(name).join("start").join(SHARDS[0]);
        own.metadata().unwrap().ino() == other.metadata().unwrap().ino()
    }

    /// Puts the model into the member's cache of Hugging Face's tools, and returns its folder.
    fn download_earlier(&self, name: &str) -> PathBuf {
        let snapshot = format!("huggingface/hub/models--a--b/snapshots/{COMMIT}");
        common::copy(&self.home.join("model"), &self.cache(name).join(&snapshot));
        self.cache(name).join(snapshot)
    }
}

#[test]
fn a_new_member_takes_the_start_model_from_the_first_source_that_has_the_right_bytes() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::text(home);
    publish(&home.join("model"), Family::Llama, Dtype::Bf16);
    fs::write(home.join("run.toml"), format!("model.from = 'hf://a/b'\n{RUN}")).unwrap();
    let ticket = String::new();
    let mut run = Run { home, ticket };
    let [first, second] = SHARDS.map(|name| fs::read(home.join("model").join(name)).unwrap());
    let in_own_cache = |run: &Run, name| run.cache(name).join(format!("murmur/hub/a--b@{COMMIT}/{}", SHARDS[0]));

    // The founder continues the download of a killed process.
    let (founders_hub, part) = (run.hub(), in_own_cache(&run, "founder").with_added_extension("part"));
    fs::create_dir_all(part.parent().unwrap()).unwrap();
    fs::write(part, &first[..999]).unwrap();
    let new = ["new", "run.toml", "--set", "training.end_tokens=never"];
    let _founder = run.join_with("founder", run.command(&founders_hub, "founder", &new));
    wait(home, "founder", &["round>=1"]);
    assert!(run.shares("founder", &in_own_cache(&run, "founder")));
    assert_eq!(founders_hub.asked("bytes=999-"), 1);
    let ticket = common::murmur(home, &["ticket", "--dir", "founder"]).stdout;
    run.ticket = String::from_utf8(ticket).unwrap().trim().to_owned();
    let (run, asked) = (&run, founders_hub.asked(""));

    let hub = run.hub();
    let earlier = run.download_earlier("cached");
    let trusting = ["join", &run.ticket, "--hub-login"];
    drop(run.join_with("cached", run.command(&hub, "cached", &trusting)));
    assert!(said(home, "cached").contains("in this machine's cache"));
    assert!(run.shares("cached", &earlier.join(SHARDS[0])));

    let mut offline = run.command(&hub, "offline", &["join", &run.ticket]);
    offline.env("HF_HUB_OFFLINE", "1");
    drop(run.join_with("offline", offline));
    let blob = format!("offline/blobs/data/{}.data", blake3::hash(&first));
    assert!(run.shares("offline", &home.join(blob)));
    assert_eq!((hub.asked(""), run.cache("offline").exists()), (0, false));

    for (name, status) in [("gated", "403 Forbidden"), ("down", "503 Service Unavailable")] {
        hub.state().faults.push(("/resolve/", status, "", ""));
        drop(run.join_with(name, run.command(&hub, name, &trusting)));
        let words = said(home, name);
        assert!(words.contains("The Hub does not deliver") && words.contains("from other peers"));
        assert_eq!(hub.asked(&format!("token-of-{name}")), 1);
    }

    // One bit is wrong in the cache's first shard, and in both copies of the second.
    let flipped = |bytes: &[u8]| [&bytes[..9000], &[bytes[9000] ^ 1], &bytes[9001..]].concat();
    let earlier = run.download_earlier("misled");
    fs::write(earlier.join(SHARDS[0]), flipped(&first)).unwrap();
    fs::write(earlier.join(SHARDS[1]), flipped(&second)).unwrap();
    hub.state().files[1].1 = flipped(&second);
    assert!(run.join(&hub, "misled").contains("its b.safetensors is not the file"));

    let hub = run.hub();
    hub.state().cut = Some(999);
    assert!(!run.join(&hub, "broken").contains("other peers"));
    assert_eq!((hub.asked("bytes=999-"), hub.asked("")), (1, 3));

    // A peer downloads nothing if its limit cannot suffice, or outside its hours.
    let hub = run.hub();
    let join = |options: &[&str]| {
        run.spawn(
            "direct",
            run.command(&hub, "direct", &[&["join"][..], options].concat()),
        )
    };
    let mut refused = join(&[&run.ticket, "--max-traffic", "10kB/day"]);
    assert_eq!(ends_within(&mut refused.0, 90), Some(2), "{}", said(home, "direct"));
    assert!(said(home, "direct").contains("must first download"));
    let minute = (LocalTime::at(now()).minute + 600) % 1380;
    let hours = format!("{0}:00-{0}:30", minute / 60);
    let resting = join(&[&run.ticket, "--max-traffic", "none", "--hours", &hours]);
    until(home, "it waits", 90, || said(home, "direct").contains("Resting until"));
    assert_eq!(hub.asked(""), 0);
    drop(resting);

    // A rest interrupts the download, and the Hub's bytes count as traffic. The peer remembers its ticket.
    let resting = join(&["--hours", "none", "--max-download", "20k"]);
    let part = home.join("direct/start").join(SHARDS[0]).with_added_extension("part");
    let held = || part.metadata().map_or(0, |part| part.len());
    until(home, "the download begins", 90, || hub.asked("") > 0);
    let rest = |time| {
        assert!(
            common::murmur(home, &["rest", time, "--dir", "direct"])
                .status
                .success()
        )
    };
    rest("1h");
    until(home, "it rests", 90, || said(home, "direct").contains("Resting for"));
    assert!(Traffic::read(&home.join("direct")).total >= held());
    drop(resting);
    rest("0");
    let faster = ["join", "--max-download", "none"];
    let _direct = run.join_with("direct", run.command(&hub, "direct", &faster));
    assert!(!said(home, "direct").contains("other peers"));
    let expected = format!("GET /a/b/resolve/{COMMIT}/");
    assert_eq!([hub.asked(&expected), hub.asked("token-of-direct")], [hub.asked(""), 0]);
    assert!(run.shares("direct", &in_own_cache(run, "direct")));
    assert!(
        fs::read_to_string(home.join("direct/start.json"))
            .unwrap()
            .contains("a/b")
    );
    assert_eq!(founders_hub.asked(""), asked);
}

#[test]
fn a_ticket_alone_gets_neither_a_members_token_nor_its_private_files() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    publish(&home.join("model"), Family::Llama, Dtype::Bf16);
    fs::rename(common::text(home), home.join("model/text.txt")).unwrap();
    let file = RUN.replace("text.txt", "hf://datasets/a/b/text.txt");
    fs::write(home.join("run.toml"), format!("model.from = 'hf://a/b'\n{file}")).unwrap();
    let ticket = String::new();
    let mut run = Run { home, ticket };
    let new = ["new", "run.toml", "--wait-for", "9"];
    let _founder = run.join_with("founder", run.command(&run.hub(), "founder", &new));
    let ticket = || common::murmur(home, &["ticket", "--dir", "founder"]);
    until(home, "a ticket", 90, || ticket().status.success());
    run.ticket = String::from_utf8(ticket().stdout).unwrap().trim().to_owned();

    let hub = run.hub();
    let public = run.download_earlier("public");
    assert!(run.join(&hub, "public").contains("in this machine's cache"));
    assert!(run.shares("public", &public.join(SHARDS[0])));

    hub.state().faults = vec![("/resolve/", "401 Unauthorized", "", ""); 99];
    let own = run.cache("own").join(format!("murmur/hub/a--b@{COMMIT}"));
    common::copy(&home.join("model"), &own);
    for (name, cached, offline) in [
        ("own", own, "0"),
        ("theirs", run.download_earlier("theirs"), "0"),
        ("offline", run.download_earlier("offline"), "1"),
    ] {
        let mut join = run.command(&hub, name, &["join", &run.ticket]);
        join.env("HF_HUB_OFFLINE", offline);
        drop(run.join_with(name, join));
        let words = said(home, name);
        assert!(
            words.contains("leaves that copy alone") && words.contains("from other peers"),
            "{words}"
        );
        assert!(!run.shares(name, &cached.join(SHARDS[0])), "{name}");
    }

    for (args, is_signed) in [
        (&["own"][..], false),
        (&["own", "--hub-login"], true),
        (&["founder"], true),
    ] {
        let mut check = hub.murmur(home, &[&["data", "check"], args].concat());
        let words = stderr(&check.env("HF_TOKEN", "made-up").output().unwrap());
        assert_eq!(hub.asked("Bearer") > 0, is_signed, "{args:?}");
        assert_eq!(words.contains("--hub-login"), !is_signed, "{words}");
        hub.state().requests.clear();
    }
}

#[test]
fn a_folder_keeps_its_precision() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::text(home);
    for (name, family, dtype) in [
        ("gpt2", Family::Gpt2, Dtype::F16),
        ("qwen3", Family::Qwen3, Dtype::Bf16),
    ] {
        let (model, dir) = (home.join(format!("{name}-model")), PeerDir::new(home.join(name)));
        publish(&model, family, dtype);
        let run = format!("model.from = '{name}-model'\n{RUN}");
        fs::write(home.join("run.toml"), run).unwrap();
        let train = format!("train run.toml --rounds 1 --threads 1 --device cpu --dir {name}");
        let output = common::murmur(home, &Vec::from_iter(train.split(' ')));
        assert!(output.status.success(), "{}", stderr(&output));
        let (original, config) = (import(&model).unwrap(), dir.run_config().unwrap());
        assert!(!dir.start_model().exists() && config.model.contains_key("published"));
        let copy = fs::read(dir.path().join("start/model-2.safetensors")).unwrap();
        assert!(copy == fs::read(model.join(SHARDS[1])).unwrap());
        fs::write(model.join(SHARDS[0]), "the user saves another model").unwrap();
        let root = coordinatorless::types::Hash::from_hex(config.model["start"].as_str().unwrap()).unwrap();
        let params = load_start_model(&dir.start_model(), &Layout::new(&original.config), root).unwrap();
        assert!(params == original.params, "{name}");
    }
}
