//! The public page as a stranger gets it: on a phone, from another machine, over plain HTTP, behind a proxy.

use std::io::{BufRead, BufReader, Write, copy};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::thread;

use rustix::process::Signal;
use serde_json::json;

use super::{Browser, Page, is_accessible};
use crate::common::netns::Namespaces;
use crate::common::{json, murmur, refused, run_file, said, signal, status_says, until, up, wait};

/// The name and the address of the machine with the peers and the proxy.
pub(super) const NAME: &str = "run.example";
pub(super) const HOST: &str = "10.77.0.1";

const RUN: &str = "
max_inner_steps = 4
end_tokens = 900000000
[timing]
train_secs = 2.0
[rewards]
flops_per_token = 1000000";
const NOTICE: &str = "<img src=x> We train a poet.";
const LINK: &str = "https://example.org/poet";
/// A name of the greatest length, which claims roles.
const IMPOSTOR: &str = "validator_founder_WWWWWWWWWWWWWW";

/// Serves a page under the path `/run/`, as a web server would. Returns that address.
fn proxy(page: &Page) -> String {
    let (listener, upstream) = (TcpListener::bind((HOST, 0)).unwrap(), page.address.clone());
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let upstream = upstream.clone();
            thread::spawn(move || forward(&client, &upstream));
        }
    });
    format!("http://{NAME}:{port}/run/")
}

fn forward(mut client: &TcpStream, upstream: &str) -> std::io::Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    if let Some(rest) = head.first().and_then(|line| line.strip_prefix("GET /run/")) {
        let mut server = TcpStream::connect(upstream)?;
        write!(server, "GET /{rest}\r\nHost: {NAME}\r\nConnection: close\r\n\r\n")?;
        copy(&mut server, &mut client)?;
    }
    Ok(())
}

/// Does some work in a namespace. Its processes and threads stay there.
fn inside<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> T {
    let entered = || {
        Namespaces::enter(namespace);
        work()
    };
    thread::scope(|scope| scope.spawn(entered).join().unwrap())
}

/// Waits until an element is visible and has these words.
fn shows(browser: &Browser, selector: &str, words: &str) {
    let [selector, words] = [selector, words].map(|text| json!(text));
    browser.until(&format!(
        "const found = document.querySelector({selector}); return !!found?.checkVisibility() && found.textContent.includes({words})"
    ));
}

/// Checks that the page fits the screen, and says nothing about the peer that serves it.
fn suits_a_visitor(browser: &Browser) {
    let text = browser.run("return document.body.innerText").to_string();
    assert!(!text.contains("his peer") && !text.contains("murmur vote"), "{text}");
    assert_eq!(browser.run("return document.documentElement.scrollWidth"), 390);
}

/// Checks that a wide table shows its shadow, and that the loss chart has several labels of one line on each axis.
fn is_legible_on_a_phone(browser: &Browser) {
    let table = "const table = document.querySelector('.scroll');
        return table.scrollWidth > table.clientWidth && getComputedStyle(table).backgroundImage.includes('gradient')";
    browser.until(table);
    browser.run("return import('./charts.js').then(({ drawn }) => void Object.assign(window, { drawn }))");
    let labels = "return !!drawn['loss-chart']?.axes.every(({ _values: labels }) =>
        labels?.filter(Boolean).length > 1 && labels.every((label) => !label?.includes('\\n')))";
    for axis in ["time", "round"] {
        browser.run(&format!("document.querySelector('[data-axis={axis}]').click()"));
        browser.until(labels);
    }
}

#[test]
#[ignore = "needs netns, needs browser"]
fn a_visitor_is_invited_while_the_run_gathers_trains_waits_and_ends() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "poet", RUN);
    let mut network = Namespaces::new("page");
    network.add_switch("lan");
    let [host, phone] = ["host", "phone"].map(|name| network.add(name));
    network.plug("host", "eth0", &format!("{HOST}/24"), "lan");
    network.plug("phone", "eth0", "10.77.0.2/24", "lan");
    // The test's own thread may serve further tests, so it stays in its namespace.
    inside(&phone, || visit(home, &host));
}

fn visit(home: &Path, host: &str) {
    let must = |line: &str| json(&murmur(home, &Vec::from_iter(line.split(' '))));
    let browser = Browser::start(500);
    let screen = json!({"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": true});
    browser.call(
        "/goog/cdp/execute",
        &json!({"cmd": "Emulation.setDeviceMetricsOverride", "params": screen}),
    );
    let open = |name: &str| {
        let page = inside(host, || Page::serve(home, name, &["--public"]));
        browser.call("/url", &json!({"url": inside(host, || proxy(&page))}));
        page
    };

    let notice = format!("notice={NOTICE}");
    let new = [
        "new",
        "run.toml",
        "--open",
        "--wait-for",
        "2",
        "--name",
        "ada",
        "--set",
        &notice,
    ];
    let founder = inside(host, || up(home, "a", &new));
    until(home, "a ticket", 150, || status_says(home, "a", &["ticket", NOTICE]));
    let _first_page = open("a");
    shows(&browser, "#health", "starts when 2 members are ready");
    shows(&browser, "#notice", NOTICE);
    shows(&browser, "#about-model", "parameters");
    shows(&browser, "#about-needs", "of disk");
    shows(&browser, "#about-pay", "No offer of money");
    shows(&browser, "#about-seats", "free seats");
    shows(&browser, "#about-leaders .name", "ada");
    shows(&browser, "#command", "murmur join murmur2");
    shows(&browser, "#ledger-rows", "begins with the first round");
    assert_eq!(browser.run("return isSecureContext"), false);
    let copy = browser.call("/element", &json!({"using": "css selector", "value": "#copy"}));
    let copy = copy.as_object().unwrap().values().next().unwrap().as_str().unwrap();
    browser.run("document.addEventListener('copy', () => (window.copied = String(getSelection())))");
    browser.call(&format!("/element/{copy}/click"), &json!({}));
    browser.until("return !!window.copied?.startsWith('murmur join murmur2')");
    suits_a_visitor(&browser);
    let errors = browser.call("/se/log", &json!({"type": "browser"})).to_string();
    assert!(
        !errors.contains("Content Security Policy") && !errors.contains("Uncaught"),
        "{errors}"
    );

    let pass = must("invite --dir a --json")["ticket"].clone();
    let _member = inside(host, || {
        up(home, "b", &["join", pass.as_str().unwrap(), "--name", IMPOSTOR])
    });
    wait(home, "b", &["round>=2"]);
    let token = format!("0x{}", "11".repeat(20));
    let offer = json!({
        "chain": 8453, "contract": token, "token": token, "symbol": "USD", "decimals": 6, "price": 2_000_000_000,
        "since": 0, "points": 0, "amount": 50_000_000,
    });
    std::fs::write(home.join("a/announced.json"), json!([offer]).to_string()).unwrap();
    let second_page = open("b");
    shows(&browser, "#health", "The run trains.");
    shows(&browser, "#end", "0% of 900,000,000 tokens");
    shows(&browser, "#about-pay", "50 USD offered");
    shows(&browser, "#member-rows", IMPOSTOR);
    let marked = "return [...document.querySelectorAll('#member-rows .role ~ .name')].map((name) => name.textContent)";
    assert_eq!(browser.run(marked), json!(["ada"]));
    let roles = ["validator,founder ada", &format!("member {IMPOSTOR}")];
    assert!(status_says(home, "b", &roles));
    browser.until("return document.querySelector('#member-rows td.n').getBoundingClientRect().right < 390");
    is_legible_on_a_phone(&browser);

    let link = format!("propose --dir a --yes --json --reason link --set notice_link={LINK}");
    let id = must(&format!("{link} --earliest 9999"))["id"].clone();
    shows(&browser, "#open .votes", "It has enough votes");
    shows(&browser, "#open .votes .name", "ada");
    assert!(status_says(
        home,
        "b",
        &["Yes: ada (", "It has enough votes", "This peer has no vote."]
    ));
    refused(
        home,
        &["vote", id.as_str().unwrap(), "yes", "--dir", "b"],
        2,
        &["only validators vote"],
    );
    suits_a_visitor(&browser);
    is_accessible(&browser, &std::env::var("MURMUR_AXE").unwrap());
    must(&link);
    shows(&browser, &format!("#notice a[href='{LINK}']"), LINK);
    until(home, "join shows the notice", 60, || {
        said(home, "b").contains(&format!("\"{NOTICE}\" {LINK}"))
    });

    signal(&founder, Signal::STOP);
    shows(&browser, "#health", "The run waits for its validators.");
    browser.until("return !document.getElementById('end').textContent.includes('left')");
    suits_a_visitor(&browser);
    signal(&founder, Signal::CONT);

    must("propose --dir a --yes --json --reason enough --set end_tokens=1");
    shows(&browser, "#health", "The run has ended after");
    shows(&browser, "#end", "100%, with");
    shows(&browser, "#over", "murmur status");
    browser.until("return document.getElementById('join').hidden");
    browser.until(
        "return document.getElementById('state-head').hidden && !document.querySelector('#member-rows .unknown')",
    );
    suits_a_visitor(&browser);
    let shares = String::from_utf8(murmur(home, &["payout", "--dir", "b"]).stdout).unwrap();
    assert!(shares.contains(" validator,founder  ada"), "{shares}");

    let _other = inside(host, || {
        up(
            home,
            "c",
            &["new", "run.toml", "--wait-for", "2", "--set", "name=other"],
        )
    });
    until(home, "another run", 150, || status_says(home, "c", &["ticket"]));
    let address = second_page.address.clone();
    drop(second_page);
    let _third_page = inside(host, || Page::serve_at(&address, home, "c", &["--public"]));
    shows(&browser, "#name", "other");
    shows(&browser, "#ledger-rows", "begins with the first round");
}
