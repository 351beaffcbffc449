//! `murmur web`: what the page's server answers, and the page itself in a browser.

mod visitor;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::{
    Running, command, ends_within, events, free_port, json, leave, murmur, run_file, said, start, status_says, stderr,
    tiny_run, until, up, wait,
};
use coordinatorless::types::Hash;
use coordinatorless::wire::{Keys, Scheme};
use observer::peer_dir::is_shown;
use serde_json::{Value, json};

/// A running `murmur web`.
pub(super) struct Page {
    _server: Running,
    address: String,
    /// The path of the printed address: a slash and the secret, or nothing.
    prefix: String,
}

impl Page {
    pub(super) fn serve(home: &Path, dir: &str, args: &[&str]) -> Self {
        Self::serve_at("127.0.0.1:0", home, dir, args)
    }

    fn serve_at(address: &str, home: &Path, dir: &str, args: &[&str]) -> Self {
        let args = [&["web", "--dir", dir, "--bind", address], args].concat();
        let mut child = command(home, &args)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let url = line.trim().strip_prefix("http://").unwrap();
        let (address, prefix) = url.split_at(url.find('/').unwrap_or(url.len()));
        Self {
            _server: Running(child),
            address: address.to_owned(),
            prefix: prefix.to_owned(),
        }
    }

    pub(super) fn get(&self, path: &str) -> (u16, String) {
        get(&self.address, &format!("{}{path}", self.prefix), &self.address)
    }

    fn live(&self) -> TcpStream {
        let head = format!("GET {}/live HTTP/1.1\r\nHost: {}", self.prefix, self.address);
        send(&self.address, &head, "")
    }

    /// Returns all that a new watcher gets, once the peer has a status.
    pub(super) fn whole(&self) -> Value {
        await_update(self.live(), |update| update["status"].is_object());
        await_update(self.live(), |update| update["is_whole"] == true)
    }
}

fn send(address: &str, head: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let length = body.len();
    write!(
        stream,
        "{head}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
    .unwrap();
    stream
}

/// Returns the status and the body of an answer.
fn get(address: &str, path: &str, host: &str) -> (u16, String) {
    let mut text = Vec::new();
    send(address, &format!("GET {path} HTTP/1.1\r\nHost: {host}"), "")
        .read_to_end(&mut text)
        .unwrap();
    let text = String::from_utf8_lossy(&text).into_owned();
    let code = text.split(' ').nth(1).unwrap().parse().unwrap();
    (code, text.split_once("\r\n\r\n").unwrap().1.to_owned())
}

/// Reads server-sent events, and returns the first one that `is_wanted` accepts.
fn await_update(stream: TcpStream, is_wanted: impl Fn(&Value) -> bool) -> Value {
    for line in BufReader::new(stream).lines() {
        let line = line.unwrap();
        let Some(data) = line.strip_prefix("data: ") else {
            continue;
        };
        let update: Value = serde_json::from_str(data).unwrap();
        if is_wanted(&update) {
            return update;
        }
    }
    panic!("the server closed the connection");
}

#[test]
fn a_run_is_served_live_and_read_only_and_to_no_foreign_page() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let peer = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["loss>0"]);
    let web = Page::serve(home, "a", &[]);
    until(home, "the peer can tell that it has a page", 10, || {
        is_shown(&home.join("a"))
    });
    let (address, live) = (&web.address, || web.live());
    let first = await_update(live(), |update| update["is_whole"] == true);
    assert!(first["is_live"].is_boolean());
    let later = await_update(live(), |update| {
        update["is_whole"] == false && update["rounds"].as_array().is_some_and(|rounds| !rounds.is_empty())
    });
    assert!(later["rounds"][0]["loss"].as_f64().unwrap() > 0.0, "{later}");
    assert_eq!(later["is_live"], true);

    let (code, page) = web.get("/");
    assert!(code == 200 && page.contains("page.js"));
    let (code, balances) = web.get("/ledger");
    let me = &later["own"]["me"]["id"];
    assert!(code == 200 && balances.contains(me.as_str().unwrap()), "{balances}");
    let (_, metrics) = web.get("/metrics");
    assert!(
        metrics.contains("\nmurmur_up 1\n") && metrics.contains("murmur_loss "),
        "{metrics}"
    );
    assert!(metrics.contains("\nmurmur_open_amendments 0\n"), "{metrics}");
    assert!(web.get("/ticket.svg").1.contains("<svg"));
    assert_eq!(get(address, &format!("{}/", web.prefix), "evil.example").0, 403);
    // Other users of the machine know only the port.
    for path in ["/", "/live", "/ledger", "/ticket.svg", "/0/live"] {
        assert_eq!(get(address, path, address).0, 403, "{path}");
    }
    assert_eq!(get(address, "/metrics", "evil.example").0, 403);
    assert_eq!(
        get(address, &format!("{}/ticket.svg", web.prefix), "host.docker.internal").0,
        403
    );
    assert_eq!(get(address, "/metrics", "host.docker.internal:8642").0, 200);
    let mut head = BufReader::new(live())
        .lines()
        .map(Result::unwrap)
        .take_while(|line| !line.is_empty());
    assert!(head.any(|line| line == "x-accel-buffering: no"));
    drop(web);
    // The ticket of a run among friends is public only on request.
    for (args, code) in [(&["--public"][..], 404), (&["--public", "--ticket"], 200)] {
        let public = Page::serve(home, "a", args);
        assert_eq!(public.whole()["status"]["ticket"].is_string(), code == 200);
        assert_eq!(public.get("/ticket.svg").0, code);
        assert_eq!(public.get("/../key").0, 404);
        let (code, metrics) = public.get("/metrics");
        assert!(code == 404 && !metrics.contains("murmur_"), "{metrics}");
    }
    leave(home, "a", peer);

    let public = Page::serve(home, "a", &["--public", "--ticket"]);
    assert_eq!(get(&public.address, "/", "runs.example").0, 200);
    let stopped = public.whole();
    assert_eq!(
        (&stopped["is_live"], &stopped["status"]["ticket"]),
        (&Value::from(false), &Value::Null)
    );
    assert_eq!(public.get("/ticket.svg").0, 404);
}

#[test]
fn a_stopped_peer_shows_its_last_held_out_loss_also_after_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    // The second start has no round left, so it measures nothing.
    for args in [&["new", "run.toml", "--rounds", "10"][..], &["join", "--rounds", "10"]] {
        let mut peer = up(home, "a", args);
        assert_eq!(ends_within(&mut peer.0, 150), Some(0), "{}", said(home, "a"));
        let last = events(home, "a", "eval").pop().unwrap();
        let web = Page::serve(home, "a", &[]);
        let page = await_update(web.live(), |update| update["status"].is_object());
        assert_eq!(page["held_out"]["round"], 10, "{last}");
        assert_eq!(
            page["losses"]["sets"]["main"]["first"]["loss"],
            events(home, "a", "eval")[0]["val_loss"]
        );
        for loss in [&page["held_out"]["loss"], &page["status"]["val_loss"]] {
            assert!(
                (loss.as_f64().unwrap() - last["val_loss"].as_f64().unwrap()).abs() < 1e-9,
                "{loss}"
            );
        }
    }
}

#[test]
fn the_page_describes_the_run_and_takes_rounds_that_the_log_lacks_from_the_records() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let mut peer = up(home, "a", &["new", "run.toml", "--rounds", "6"]);
    assert_eq!(ends_within(&mut peer.0, 150), Some(0), "{}", said(home, "a"));
    let (decided, trained) = (events(home, "a", "round_decided"), events(home, "a", "round_trained"));
    let own = trained.iter().rfind(|one| one["round"].as_u64() <= Some(6)).unwrap();
    let at = decided.iter().position(|one| one["round"] == own["round"]).unwrap();
    assert!(at > 0, "{own}");
    std::fs::write(home.join("a/events.jsonl"), format!("{own}\n{}\n", decided[at])).unwrap();

    let web = Page::serve(home, "a", &[]);
    let page = await_update(web.live(), |update| update["status"].is_object());
    let number = |value: &Value| value.as_f64().unwrap();
    let points = page["rounds"].as_array().unwrap();
    assert_eq!(points.len(), at + 1, "{page}");
    for (point, event) in points.iter().zip(&decided) {
        for key in ["round", "tokens", "loss"] {
            assert!(
                (number(&point[key]) - number(&event[key])).abs() < 1e-5,
                "{point} {event}"
            );
        }
    }
    let (_, metrics) = web.get("/metrics");
    for key in ["learning_rate", "gradient_norm"] {
        assert!(
            (number(&points[at][key]) / number(&own[key]) - 1.0).abs() < 1e-9,
            "{own}"
        );
        assert!(metrics.contains(&format!("\nmurmur_{key} ")), "{metrics}");
    }
    let about = &page["about"];
    for key in ["parameters", "text_tokens", "cpu_bytes", "gpu_bytes", "disk_bytes"] {
        assert!(number(&about[key]) > 0.0, "{about}");
    }
    assert!(about["file_names"][0].is_string(), "{about}");
}

/// A browser that is driven through `chromedriver`.
struct Browser {
    driver: Child,
    address: String,
    session: String,
}

impl Browser {
    fn start(width: u32) -> Self {
        let port = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let driver = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .stdout(Stdio::null())
            .spawn()
            .expect("chromedriver (apt install chromium-driver)");
        let address = format!("127.0.0.1:{port}");
        let begun = Instant::now();
        while TcpStream::connect(&address).is_err() {
            assert!(
                begun.elapsed() < Duration::from_secs(30),
                "chromedriver does not answer"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        let mut browser = Self {
            driver,
            address,
            session: String::new(),
        };
        let size = format!("--window-size={width},1400");
        let mut args = vec![
            "--headless=new",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--hide-scrollbars",
            &size,
        ];
        // The browser can reach only the test's servers, so the page must work without a network.
        let hosts = format!(
            "--host-resolver-rules=MAP {} {}, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            visitor::NAME,
            visitor::HOST
        );
        args.extend([&hosts, "--no-proxy-server", "--disable-component-update"]);
        // Chromium refuses to start as root with its sandbox.
        args.extend(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let options = json!({"goog:chromeOptions": {"args": args}, "goog:loggingPrefs": {"browser": "SEVERE"}});
        let wanted = json!({"capabilities": {"alwaysMatch": options}});
        browser.session = browser.call("", &wanted)["sessionId"].as_str().unwrap().to_owned();
        browser
    }

    fn call(&self, path: &str, body: &Value) -> Value {
        let session = if self.session.is_empty() {
            String::new()
        } else {
            format!("/{}", self.session)
        };
        let head = format!(
            "POST /session{session}{path} HTTP/1.1\r\nHost: {}\r\nContent-Type: application/json",
            self.address
        );
        let answer: Value = serde_json::from_slice(&answer(send(&self.address, &head, &body.to_string()))).unwrap();
        assert!(answer["value"]["error"].is_null(), "{path}: {answer}");
        answer["value"].clone()
    }

    fn open(&self, page: &Page) {
        self.call(
            "/url",
            &json!({"url": format!("http://{}{}", page.address, page.prefix)}),
        );
    }

    fn run(&self, script: &str) -> Value {
        self.call("/execute/sync", &json!({"script": script, "args": []}))
    }

    /// Waits until a script returns true.
    fn until(&self, script: &str) {
        let begun = Instant::now();
        while self.run(script) != true {
            assert!(
                begun.elapsed() < Duration::from_secs(90),
                "{script}: {}",
                self.run("return document.body.innerText")
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

/// Reads the body of an answer. `chromedriver` leaves the connection open after it.
fn answer(stream: TcpStream) -> Vec<u8> {
    let (mut reader, mut length) = (BufReader::new(stream), 0);
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        if line.trim().is_empty() {
            break;
        }
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).unwrap();
    body
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !self.session.is_empty() {
            // Closes the browser, which would otherwise continue without its driver.
            let head = format!("DELETE /session/{} HTTP/1.1\r\nHost: {}", self.session, self.address);
            answer(send(&self.address, &head, ""));
        }
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

fn is_accessible(browser: &Browser, axe: &str) {
    browser.run(&std::fs::read_to_string(axe).unwrap());
    let check = "const done = arguments[0]; axe.run().then((found) => done(found.violations.map((one) => one.id + ': ' + one.nodes.map((node) => node.html).join(' '))));";
    let found = browser.call("/execute/async", &json!({"script": check, "args": []}));
    assert_eq!(found, json!([]));
}

/// The secret key of the run's steward, who is no member.
const STEWARD: [u8; 32] = [7; 32];

/// The steward proposes an end. The page says how to object, until the members have agreed.
fn an_amendment_is_shown_until_it_passes(home: &Path, browser: &Browser, axe: &str) {
    std::fs::write(home.join("steward"), Hash(STEWARD).to_string()).unwrap();
    let reason = "<img src=x> enough";
    let propose = "propose --dir a --key-file steward --set end_tokens=9000000000 --yes --json --reason";
    let propose: Vec<&str> = propose.split(' ').chain([reason]).collect();
    let id = json(&murmur(home, &propose))["id"].as_str().unwrap()[..10].to_owned();
    let text = |selector: &str| format!("return (document.querySelector('{selector}')?.textContent ?? '')");
    browser.until(&format!("{} === '{reason}'", text("#open .reason")));
    browser.until(&format!(
        "{} === 'training.end_tokens from none to 9000000000'",
        text("#open li")
    ));
    browser.until(&format!("{} === 'murmur vote {id} no --dir a'", text("#open .command")));
    is_accessible(browser, axe);
    for dir in ["a", "b"] {
        let vote = murmur(home, &["vote", &id, "yes", "--dir", dir]);
        assert!(
            vote.status.success() || stderr(&vote).contains("has passed"),
            "{}",
            stderr(&vote)
        );
    }
    browser.until(&format!("{}.endsWith('{reason}')", text("#passed li:last-child")));
    browser.until("return document.querySelector('#passed li:first-child .who') !== null");
    browser.until(&format!(
        "{}.startsWith('0% of 9,000,000,000 tokens, about')",
        text("#end")
    ));
    browser.until("return document.getElementById('amendments').hidden");
    for words in ["proposes amendment", "has passed", "<b>lab</b> became a member"] {
        browser.until(&format!("{}.includes('{words}')", text("#news")));
    }
}

/// Also checks the page's accessibility. The environment variable `MURMUR_AXE` must name the file `axe.min.js` of
/// axe-core.
#[test]
#[ignore = "needs browser"]
fn the_page_follows_a_run_shows_who_is_gone_and_searches_the_ledger() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let axe = std::env::var("MURMUR_AXE").expect("MURMUR_AXE names axe.min.js");
    let browser = Browser::start(1280);
    // The first peer must not evict the killed second peer, because the page shows only members as silent.
    let first = up(
        home,
        "a",
        &["new", "run.toml", "--set", "membership.evict_after_rounds=65536"],
    );
    wait(home, "a", &["round>=1"]);
    let stewards = format!("stewards={}", Keys::new(STEWARD, Scheme::Ed25519).id());
    murmur(
        home,
        &["propose", "--dir", "a", "--set", &stewards, "--reason", "help", "--yes"],
    );
    until(home, "a has a steward", 150, || {
        !events(home, "a", "amendment_passed").is_empty()
    });
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let mut second = start(
        home,
        "b",
        "127.0.0.1:0",
        &["join", ticket.trim(), "--dir", "b", "--name", "<b>lab</b>"],
    );
    let web = Page::serve(home, "a", &[]);
    browser.open(&web);
    browser.until("return document.querySelectorAll('#member-rows tr').length === 2");
    browser.until("return document.querySelectorAll('#loss-chart canvas').length === 1");
    let round = browser.run("return document.getElementById('round').textContent");
    browser.until(&format!(
        "return document.getElementById('round').textContent !== {round}"
    ));
    browser.until("return document.getElementById('command').textContent.startsWith('murmur join murmur2')");
    browser.until("return document.getElementById('sample').querySelector('.given') !== null");

    browser.until("return document.querySelector('#member-rows .name')?.textContent === '<b>lab</b>'");
    browser.until("return document.getElementById('about-model').textContent.includes('parameters')");
    browser.until("return document.querySelectorAll('#rate-chart canvas, #norm-chart canvas').length === 2");
    browser.run("return import('./charts.js').then(({ drawn, zoom }) => void Object.assign(window, { drawn, zoom }))");
    browser.run("zoom(100, 50)");
    browser.until("return document.getElementById('blank').textContent.startsWith('No round')");
    browser.run("document.getElementById('log').click(); zoom(2, 3)");
    browser.until("const { x, y } = drawn['loss-chart'].scales; return x.min === 2 && x.max === 3 && y.distr === 3");
    browser.until("const labels = drawn['loss-chart'].axes[1]._values; return new Set(labels).size === labels.length");
    browser.run("document.getElementById('unzoom').click()");
    browser.until("return drawn['loss-chart'].scales.x.max > 3");
    an_amendment_is_shown_until_it_passes(home, &browser, &axe);

    second.0.kill().unwrap();
    browser.until("return document.querySelector('#member-rows .silent') !== null");

    browser.until("return document.querySelectorAll('#ledger-rows td.id').length === 2");
    let search =
        "const search = document.getElementById('search'); search.value = %; search.dispatchEvent(new Event('input'));";
    let own = browser.run("return document.querySelector('#member-rows .who').title");
    browser.run(&search.replace('%', &own.to_string()));
    assert_eq!(
        browser.run("return document.querySelectorAll('#ledger-rows td.id').length"),
        1
    );
    browser.run(&search.replace('%', "'nobody'"));
    assert_eq!(
        browser.run("return document.getElementById('ledger-rows').textContent"),
        "No member matches."
    );

    is_accessible(&browser, &axe);
    drop(second);
    leave(home, "a", first);
    browser.until("return document.getElementById('health').dataset.state === 'stopped'");

    // A browser has only six connections to a server.
    for _ in 0..6 {
        let tab = browser.call("/window/new", &json!({"type": "tab"}));
        browser.call("/window", &json!({"handle": tab["handle"]}));
        browser.open(&web);
        browser.until("return document.querySelectorAll('#ledger-rows td.id').length === 2");
    }
}

/// Each round earns whole points, which vest soon, and a peer that is left alone waits little.
const SPLITTING: &str = "
max_inner_steps = 4
end_tokens = 'never'
[membership]
round_batches = 12
regroup_secs = 4.0
regroup_minority_factor = 1.0
[timing]
train_secs = 2.0
collect_secs = 3.0
fetch_secs = 2.0
[rewards]
flops_per_token = 20000000
vesting_rounds = 8
";

/// Waits until the page has the provisional and the final points that `murmur ledger show` prints.
fn has_points_of_terminal(home: &Path, browser: &Browser, when: &str) {
    let row = "[row.cells[0].title.slice(0, 10), row.cells[2].textContent, row.cells[1].textContent]";
    let script =
        format!("return [...document.querySelectorAll('#ledger-rows tr:has(.id)')].map((row) => {row}).sort()");
    until(home, &format!("the page has the ledger {when}"), 60, || {
        let table = String::from_utf8(murmur(home, &["ledger", "show", "--dir", "a"]).stdout).unwrap();
        let rows = table.lines().skip(2).take_while(|line| line.starts_with(' '));
        let rows = rows.map(|line| Vec::from_iter(line.split_whitespace()));
        let expected = Vec::from_iter(rows.map(|cells| [cells[0], cells[2], cells[3]]));
        expected.len() == 3 && browser.run(&script) == json!(expected)
    });
}

/// Lets the first peer propose a setting, and waits until the two others have passed it.
fn amend(home: &Path, setting: &str) {
    let propose = format!("propose --dir a --yes --json --reason test --set {setting}");
    let id = json(&murmur(home, &Vec::from_iter(propose.split(' '))))["id"].clone();
    let has = |name, kind| events(home, name, kind).iter().any(|event| event["id"] == id);
    for voter in ["b", "c"] {
        until(home, "the voter knows the amendment", 90, || {
            has(voter, "amendment_opened") || has(voter, "amendment_passed")
        });
        let vote = murmur(home, &["vote", id.as_str().unwrap(), "yes", "--dir", voter]);
        assert!(
            vote.status.success() || stderr(&vote).contains("has passed"),
            "{}",
            stderr(&vote)
        );
    }
    until(home, "the amendment passes", 90, || has("a", "amendment_passed"));
}

#[test]
#[ignore = "needs browser"]
fn the_open_page_has_the_points_of_the_terminal_in_a_pause_a_split_and_at_the_end() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "points", SPLITTING);
    let browser = Browser::start(1280);
    let ports = BTreeMap::from(["a", "b", "c"].map(|name| (name, free_port())));
    let peer = |name: &str, args: &[&str]| start(home, name, &ports[name], &[args, &["--dir", name]].concat());
    let first = peer("a", &["new", "run.toml", "--wait-for", "3", "--unsafe-economics"]);
    let ticket = || String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    until(home, "a ticket", 150, || !ticket().is_empty());
    let web = Page::serve(home, "a", &[]);
    browser.open(&web);
    let friends = ["b", "c"].map(|name| peer(name, &["join", ticket().trim()]));
    let some_have = |field: &str| {
        let ledger = json(&murmur(home, &["ledger", "show", "--dir", "a", "--json"]));
        let members = ledger["members"].as_array().unwrap();
        members.iter().any(|member| member[field].as_u64().unwrap() > 0)
    };
    wait(home, "a", &["round>=1"]);
    until(home, "final points", 150, || some_have("final"));

    amend(home, "paused=true");
    browser.until("return document.getElementById('health').textContent.includes('paused the run')");
    has_points_of_terminal(home, &browser, "in the pause");
    amend(home, "paused=false");

    drop(friends);
    until(home, "contested points", 150, || some_have("contested"));
    // A minority cannot pause, so only its crash lets the ledger stand still.
    drop(first);
    has_points_of_terminal(home, &browser, "in the split");

    let mut all = ["a", "b", "c"].map(|name| peer(name, &["join"]));
    until(home, "the split heals", 150, || !some_have("contested"));
    for name in ports.keys() {
        wait(home, name, &["healthy", "members>=3"]);
    }
    // A point costs one coin.
    let offer = coordinatorless::types::offers::AnnouncedOffer {
        chain: 8453,
        symbol: "USD".to_owned(),
        decimals: Some(0),
        price: 1_000_000_000_000,
        amount: u64::MAX.into(),
        ..Default::default()
    };
    coordinatorless::names::add_own_offer(&home.join("a"), offer).unwrap();
    browser.until("return document.getElementById('about-pay').textContent.includes('An hour of')");
    amend(home, "end_tokens=1");
    assert_eq!(ends_within(&mut all[0].0, 150), Some(0), "{}", said(home, "a"));
    has_points_of_terminal(home, &browser, "at the end");
    browser.until("return document.getElementById('health').textContent.includes('final points')");
    let command = browser.run("return document.querySelector('#steps code').textContent");
    assert!(status_says(home, "a", &[command.as_str().unwrap()]), "{command}");

    let points = json(&murmur(home, &["status", "--dir", "a", "--json"]))["me"]["points"]
        .as_u64()
        .unwrap();
    let shown = "document.getElementById('own-share').textContent.replaceAll(',', '')";
    browser.until(&format!("return {shown}.includes('Money: {points} USD to claim')"));
    let claim = browser.run("return document.querySelector('#own-share code').textContent");
    let claim = claim.as_str().unwrap();
    assert!(
        points > 0 && claim.starts_with("murmur payout claim") && status_says(home, "a", &[claim]),
        "{claim}"
    );
    browser.until("return !document.getElementById('about-pay').textContent.includes('An hour of')");
}
