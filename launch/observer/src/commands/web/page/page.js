// Draws the page from what `live` sends: first everything, then what is new. `feed.rs` describes the messages.
import { invitation } from "./about.js";
import { amendments } from "./amendments.js";
import { charts } from "./charts.js";
import { ledger, list } from "./ledger.js";
import { all, at, make, nats, refresh, short, when, who, whole, withNames, withoutNames } from "./text.js";

// With more points than this, the page asks for everything again. The server then sends fewer points.
const MOST_POINTS = 4000;

// ---- what the server sends

let source = null;

// A browser opens only six connections to a server, so a tab that nobody sees gives up its own.
function listen() {
  source?.close();
  if (document.hidden) return;
  source = new EventSource("live");
  source.onmessage = (message) => {
    take(JSON.parse(message.data));
    if (all.rounds.length > MOST_POINTS) listen();
  };
  source.onerror = () => {
    health("waiting", "This page lost its connection and tries again.");
    if (source.readyState !== EventSource.CLOSED) return;
    // The answer is no event stream, so the browser does not connect again by itself.
    if (all.view.own) health("waiting", "The server refuses this page. If murmur web has started again, open the address that it has printed.");
    setTimeout(listen, 5000);
  };
}
document.addEventListener("visibilitychange", listen);

function take(update) {
  // Another run may have taken the port.
  if (all.view.status && all.view.status.run !== update.status?.run) return location.reload();
  if (update.is_whole) for (const key of ["rounds", "samples", "news"]) all[key] = [];
  for (const point of update.rounds) {
    // A round that comes again belongs to another branch.
    if (all.rounds.at(-1)?.round >= point.round) all.samples = all.samples.filter((sample) => sample.round < point.round);
    while (all.rounds.length && all.rounds.at(-1).round >= point.round) all.rounds.pop();
    all.rounds.push(point);
  }
  for (const one of update.evals) {
    const point = all.rounds.find((point) => point.round >= one.round);
    if (point) point.held_out = one.loss;
  }
  all.samples.push(...update.samples);
  all.news = [...all.news, ...update.news].slice(-100);
  all.held_out = update.held_out ?? (update.is_whole ? null : all.held_out);
  all.names = update.names ?? all.names;
  all.passed = update.passed ?? all.passed;
  const isFirst = !all.view.status;
  all.view = update;
  health(update.headline.state, update.headline.text);
  if (!update.status) return;
  if (isFirst) arrange(update);
  draw(update, isFirst || update.is_whole);
}

// Visitors come to decide whether they join, so their page begins with the invitation.
function arrange({ own }) {
  document.querySelector("main").hidden = false;
  if (own) return;
  at("about").after(at("join"), at("private"));
  at("members-head").parentElement.before(at("amendments"));
  at("points").parentElement.remove();
}

// ---- numbers

function health(state, text) {
  at("health").dataset.state = state;
  refresh(at("health"), ...withNames(withoutNames(text)));
}

function draw(update, isWhole) {
  const { status, own } = update;
  document.title = `${status.name}, round ${status.round} – Murmur`;
  at("name").textContent = status.name;
  at("updated").textContent = `Last change: ${when(status.updated)}.`;
  invitation(update);
  nextSteps(own?.next_steps ?? []);
  ownShare(own);
  numbers(update);
  stage();
  members(status, own?.me.id);
  at("sample").parentElement.hidden = !update.may_join;
  at("news").parentElement.classList.toggle("wide", !update.may_join);
  if (isWhole || update.samples.length || update.rounds.length || update.passed) samples();
  if (isWhole || update.news.length || update.names) news();
  amendments(update);
  if (isWhole || update.names || update.passed) list();
  if (isWhole || update.rounds.length || update.evals.length || update.passed) charts();
  ledger();
}

function nextSteps(steps) {
  at("next").hidden = !steps.length;
  const parts = ({ purpose, command }) => [make("p", { class: "hint" }, `${purpose}:`), make("div", { class: "command" }, make("code", {}, command))];
  refresh(at("steps"), ...steps.flatMap(parts));
}

/** @param {{ points: string | null, copies: string | null, money: [string, string | null][] } | null} own */
function ownShare(own) {
  at("own").hidden = !own;
  if (!own) return;
  const line = (label, text) => (text ? make("p", {}, make("strong", {}, label), " ", make("bdi", {}, text)) : null);
  const claim = (command) => [make("p", { class: "hint" }, "To claim it, unless somebody has done so for you:"), make("div", { class: "command" }, make("code", {}, command))];
  const money = own.money.flatMap(([text, command]) => [line("Money:", text), ...(command ? claim(command) : [])]);
  refresh(at("own-share"), line("Points:", own.points), ...money, line("Copies:", own.copies));
}

function numbers(update) {
  const { status, own } = update, last = all.rounds.findLast((round) => round.tokens > 0);
  at("round").textContent = whole.format(status.round);
  at("loss").textContent = nats(status.loss);
  // Members take turns to evaluate, so this peer's last result may be many rounds old.
  const heldOut = all.held_out?.loss ?? status.val_loss;
  const age = all.held_out ? ` in round ${whole.format(all.held_out.round)}` : "";
  const { main, ...further } = update.losses?.sets ?? {};
  const time = (one) => (one.round ? `in round ${whole.format(one.round)}` : "at the start");
  const since = (set) => (set && set.first.round !== set.latest.round ? `, from ${nats(set.first.loss)} ${time(set.first)}` : "");
  const course = (set, text) => `${nats(set.latest.loss)} on ${text} ${time(set.latest)}${since(set)}`;
  const ofMain = heldOut == null ? main && course(main, "held-out text") : `${nats(heldOut)} on held-out text${age}${since(main)}`;
  at("held-out").textContent = [ofMain ?? "not evaluated yet", ...Object.entries(further).map(([text, set]) => course(set, text))].join("; ");
  const answers = update.losses?.answers;
  at("task").hidden = !answers;
  if (answers) {
    const percent = (one) => `${Math.round((100 * one.right) / one.questions)}%`;
    const { first, latest } = answers, start = first.round === latest.round ? "" : `, from ${percent(first)} ${time(first)}`;
    const leftOut = Object.entries(latest.left_out_reasons).map(([reason, count]) => `; ${count} left out as ${reason}`);
    at("accuracy").textContent = percent(latest);
    at("answers").textContent = `${latest.right} of ${latest.questions} held-out questions ${time(latest)}${start}${leftOut.join("")}`;
  }
  at("tokens").textContent = short.format(status.tokens);
  at("speed").textContent = status.tokens_per_sec ? `${short.format(status.tokens_per_sec)} per second` : "\u00a0";
  at("members").textContent = whole.format(status.members.length);
  at("counted").textContent = last ? `${last.members} in the last round` : "no round yet";
  if (!own) return;
  at("points").textContent = short.format(own.me.points);
  at("earning").textContent = update.is_trained ? "\u00a0" : `${short.format(own.me.earning_per_hour)} per hour`;
}

// Shows how far this peer's training in the current round is, by the clock of this computer.
function stage() {
  const stage = all.view.own?.stage;
  const now = Date.now() / 1000;
  let text = "\u00a0", share = 0;
  if (stage?.doing === "training") {
    const left = Math.max(0, stage.until - now);
    text = `${stage.round}: training, ${Math.ceil(left)} s at most`;
    share = (now - stage.since) / Math.max(1, stage.until - stage.since);
  } else if (stage?.doing === "exchanging") {
    [text, share] = [`${stage.round}: exchanging`, 1];
  }
  at("stage").textContent = text;
  at("progress").style.width = `${100 * Math.min(1, share)}%`;
}
setInterval(stage, 1000);

function members(status, me) {
  // Only a peer that follows a run in training knows what the members do.
  const hasStates = !all.view.is_trained && status.members.every((member) => member.state !== "unknown");
  at("state-head").hidden = !hasStates;
  const rows = status.members.toSorted((a, b) => b.points - a.points).map((member) => {
    const share = Math.round(1000 * member.weight) / 10;
    return make("tr", {},
      make("td", { class: "id", title: member.id }, who(member.id), member.id === me ? make("b", { class: "own" }, "this peer") : null),
      make("td", { class: "n" }, whole.format(member.points)),
      hasStates ? make("td", { class: member.state }, member.state) : null,
      make("td", {}, make("meter", { value: member.weight, "aria-label": "Share of the votes" }), `${share}%`),
      make("td", { class: "n" }, whole.format(member.tokens)),
      make("td", { class: "n" }, member.last_round == null ? "never" : `round ${whole.format(member.last_round)}`),
      make("td", { class: "n" }, member.gflops == null ? "–" : `${short.format(member.gflops)} GFLOP/s`));
  });
  at("member-rows").replaceChildren(...rows);
}

function samples() {
  const choice = at("sample-round"), chosen = choice.value, newest = choice.options[0]?.value;
  const isRolledBack = ({ round }) => all.passed.some((one) => one.restored != null && one.restored < round && round < one.round);
  const rounds = all.samples.filter((sample) => !isRolledBack(sample)).map((sample) => String(sample.round)).toReversed();
  choice.parentElement.hidden = !rounds.length;
  refresh(choice, ...rounds.map((round) => make("option", {}, round)));
  if (chosen !== newest && rounds.includes(chosen)) choice.value = chosen;
  sample();
}

function sample() {
  const shown = all.samples.findLast((sample) => String(sample.round) === at("sample-round").value);
  refresh(at("sample"), ...(shown ? [make("span", { class: "given" }, shown.prompt), shown.text] : ["A text comes with the next evaluation."]));
}
at("sample-round").onchange = sample;

function news() {
  const line = (one) => make("li", {}, make("time", { datetime: new Date(one.t * 1000).toISOString() }, when(one.t)), ...withNames(one.text));
  at("news").replaceChildren(...(all.news.length ? all.news.toReversed().map(line) : [make("li", {}, "Nothing has happened yet.")]));
}

listen();
