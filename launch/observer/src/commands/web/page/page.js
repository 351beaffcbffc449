// Draws the page from what `live` sends: first everything, then what is new. `feed.rs` describes the messages.
"use strict";

const at = (id) => document.getElementById(id);
const all = { rounds: [], samples: [], news: [], status: null, is_live: false, names: {}, amendments: null, held_out: null };
// With more points than this, the page asks for everything again. The server then sends fewer points.
const MOST_POINTS = 4000;

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const clock = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit" });
const day = new Intl.DateTimeFormat([], { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit" });
const nats = (loss) => (loss == null ? "–" : loss.toFixed(3));
const bytes = (count) => `${short.format(count).replace("K", "k").replace("B", "G")}B`;
const digits = (value) => (value && (value < 0.001 || value >= 1e5) ? value.toExponential(1) : String(+value.toPrecision(3)));
const name = (id) => id.slice(0, 10);
const when = (t) => (Math.abs(Date.now() / 1000 - t) < 80000 ? clock : day).format(t * 1000);

// An element with text and children. Text is never read as HTML, since strangers write some of it.
function make(tag, attributes, ...inside) {
  const made = document.createElement(tag);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...inside.filter((part) => part != null));
  return made;
}

// A member's id, with the name that it has given itself. `bdi` keeps a name from reordering the text around it.
const who = (id) => [name(id), all.names[id] ? make("bdi", { class: "name" }, all.names[id]) : null];

// ---- what the server sends

function listen() {
  const source = new EventSource("live");
  source.onmessage = (message) => {
    take(JSON.parse(message.data));
    if (all.rounds.length > MOST_POINTS) {
      source.close();
      listen();
    }
  };
  source.onerror = () => {
    health("waiting", "This page lost its connection and tries again.");
    if (source.readyState !== EventSource.CLOSED) return;
    // The answer is no event stream, so the browser does not connect again by itself.
    health("waiting", "The server refuses this page. If murmur web has started again, open the address that it has printed.");
    setTimeout(listen, 5000);
  };
}

function take(update) {
  if (update.is_whole) for (const list of ["rounds", "samples", "news"]) all[list] = [];
  for (const point of update.rounds) {
    while (all.rounds.length && all.rounds.at(-1).round >= point.round) all.rounds.pop();
    all.rounds.push(point);
  }
  for (const one of update.evals) {
    const point = all.rounds.find((point) => point.round >= one.round);
    if (point) point.held_out = one.loss;
  }
  all.samples.push(...update.samples);
  all.news = [...all.news, ...update.news].slice(-100);
  all.status = update.status;
  all.held_out = update.held_out ?? (update.is_whole ? null : all.held_out);
  all.names = update.names ?? all.names;
  all.amendments = update.amendments ?? (update.is_whole ? null : all.amendments);
  all.is_live = update.is_live;
  if (all.status) draw(update);
  else if (update.before_status) health("starting", update.before_status);
}

// ---- numbers

function health(state, text) {
  at("health").dataset.state = state;
  if (at("health").textContent !== text) at("health").textContent = text;
}

function draw(update) {
  const status = all.status, me = status.me, last = all.rounds.at(-1);
  const round = Math.min(status.round, update.trained_round ?? Infinity);
  document.title = `${status.name}, round ${round} – Murmur`;
  at("name").textContent = status.name;
  const state = status.health?.state;
  if (state) health(["healthy", "starting"].includes(state) ? state : "bad", status.health.text);
  else health("stopped", all.is_live ? "This peer has just started." : `This peer has stopped. Its last state is of ${day.format(status.updated * 1000)}.`);
  at("round").textContent = whole.format(round);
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
    at("accuracy").textContent = percent(latest);
    at("answers").textContent = `${latest.right} of ${latest.questions} held-out questions ${time(latest)}${start}`;
  }
  at("tokens").textContent = short.format(status.tokens);
  at("speed").textContent = `${short.format(status.tokens_per_sec)} per second`;
  at("members").textContent = whole.format(status.members.length);
  at("counted").textContent = last ? `${last.members} in the last round` : "no round yet";
  at("points").textContent = short.format(me.points);
  at("earning").textContent = `${short.format(me.earning_per_hour)} per hour`;
  at("updated").textContent = `Last change: ${when(status.updated)}.`;
  about(update);
  stage();
  members(status);
  at("private").hidden = !update.is_private;
  const { ticket, founder, validators, place } = update.standing ?? {};
  at("standing").textContent = [ticket, founder, validators, update.margins, place].filter(Boolean).join(" ");
  join(update.is_private ? null : status.ticket, update.join_options ?? "");
  at("sample").parentElement.hidden = !update.may_join;
  at("news").parentElement.classList.toggle("wide", !update.may_join);
  if (update.samples.length) samples();
  if (update.news.length) news();
  steering();
  if (update.names) list();
  if (update.rounds.length || update.evals.length || update.amendments) charts();
  ledger();
}

// Says what the run trains, on which text, and what a computer needs.
function about({ about: run, sets }) {
  at("about").hidden = !run;
  if (!run) return;
  const { decoder } = run, count = (number, noun) => `${whole.format(number)} ${noun}${number === 1 ? "" : "s"}`;
  const kind = decoder ? `A ${decoder.family.replace("Gpt", "GPT-")} transformer` : "A custom PyTorch model";
  refresh(at("about-model"),
    `${kind} with ${short.format(run.parameters)} parameters`,
    decoder ? `, in ${count(decoder.layers, "layer")} of width ${whole.format(decoder.dim)}. ` : ". ",
    run.has_start ? "It starts from weights that the founder chose." : "It learns from scratch.",
    run.adapters ? ` The run trains only LoRA adapters, which have ${short.format(run.adapters)} parameters.` : "");
  const names = listed(run.file_names.map((file) => [make("bdi", {}, file)])), more = run.files - run.file_names.length;
  const mix = listed(sets.map((set) => [make("bdi", {}, set.name), ` (${percent(set.share)})`]));
  refresh(at("about-text"),
    ...(mix.length ? ["A mix of ", ...mix, ". The main text has "] : []),
    `${short.format(run.text_tokens)} tokens`,
    ...(names.length ? [" from ", ...names, more ? ` and ${count(more, "more file")}` : ""] : []),
    `. The model reads ${count(run.seq_len, "token")} at a time.`);
  refresh(at("about-needs"),
    `About ${bytes(run.gpu_bytes)} on an NVIDIA GPU, or ${bytes(run.cpu_bytes)} of memory to train on a CPU, and at least ${bytes(run.disk_bytes)} of disk, besides Murmur itself.`,
    run.upload_mbit ? ` The run is planned for an upload of ${whole.format(run.upload_mbit)} Mbit/s.` : "");
}

// Shows how far this peer's training in the current round is, by the clock of this computer.
function stage() {
  const stage = all.is_live ? all.status?.stage : null;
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

function members(status) {
  const rows = status.members.toSorted((a, b) => b.points - a.points).map((member) => {
    const share = Math.round(1000 * member.weight) / 10;
    return make("tr", {},
      make("td", { class: "id", title: member.id }, ...who(member.id), member.id === status.me.id ? make("b", {}, "this peer") : null),
      make("td", { class: member.state }, member.state),
      make("td", {}, make("meter", { value: member.weight, "aria-label": "Share of the votes" }), `${share}%`),
      make("td", { class: "n" }, whole.format(member.tokens)),
      make("td", { class: "n" }, whole.format(member.points)),
      make("td", { class: "n" }, member.last_round == null ? "never" : `round ${whole.format(member.last_round)}`),
      make("td", { class: "n" }, member.gflops == null ? "–" : `${short.format(member.gflops)} GFLOP/s`));
  });
  at("member-rows").replaceChildren(...rows);
}

function join(ticket, options) {
  at("join").hidden = !ticket;
  // A new ticket comes with every round. The one shown stays while somebody may be copying it.
  if (!ticket || at("join").matches(":hover, :focus-within")) return;
  at("command").textContent = `murmur join ${ticket}${options}`;
}
at("more").ontoggle = () => (at("code").src = `ticket.svg?${Date.now()}`);

at("copy").onclick = async () => {
  const command = at("command");
  try {
    await navigator.clipboard.writeText(command.textContent);
    at("copy").textContent = "Copied";
  } catch {
    // Browsers forbid this on pages without encryption. The text is selected instead.
    getSelection().selectAllChildren(command);
    at("copy").textContent = "Press Ctrl+C";
  }
  setTimeout(() => (at("copy").textContent = "Copy"), 2000);
};

function samples() {
  const choice = at("sample-round"), chosen = choice.value, newest = choice.options[0]?.value;
  choice.replaceChildren(...all.samples.toReversed().map((sample) => make("option", {}, String(sample.round))));
  if (chosen && chosen !== newest) choice.value = chosen;
  sample();
}

function sample() {
  const shown = all.samples.find((sample) => String(sample.round) === at("sample-round").value);
  if (shown) at("sample").replaceChildren(make("span", { class: "given" }, shown.prompt), shown.text);
}
at("sample-round").onchange = sample;

function news() {
  const line = (one) => make("li", {}, make("time", { datetime: new Date(one.t * 1000).toISOString() }, when(one.t)), one.text);
  at("news").replaceChildren(...all.news.toReversed().map(line));
}

// ---- amendments

const percent = (share) => `${Math.round(1000 * share) / 10}%`;
const listed = (items) => items.flatMap((item, i) => (i ? [", ", ...item] : item));

function duration(secs) {
  if (secs < 90) return `${Math.ceil(secs)} s`;
  if (secs < 5400) return `${Math.round(secs / 60)} min`;
  return secs < 172800 ? `${Math.round(secs / 3600)} h` : `${whole.format(Math.round(secs / 86400))} days`;
}

// Replaces an element's children unless its text stays the same, so that a selection survives.
function refresh(place, ...children) {
  const made = make("div", {}, ...children);
  if (made.textContent !== place.textContent) place.replaceChildren(...made.childNodes);
}

function steering() {
  if (!all.amendments || !all.status) return;
  course(all.amendments, all.status);
  // A stopped peer does not know which amendments are still open.
  const open = all.is_live ? all.amendments.open : [];
  at("amendments").hidden = !open.length;
  const place = at("open");
  if (place.dataset.ids !== String(open.map((one) => one.id))) {
    place.dataset.ids = open.map((one) => one.id);
    place.replaceChildren(...open.map(() => make("article", {}, make("div", {}), make("p", {}), make("p", {}), make("div", { class: "command" }))));
  }
  open.forEach((one, i) => amendment(one).forEach((part, j) => refresh(place.children[i].children[j], ...part)));
  at("passed").hidden = !all.amendments.passed.length;
  refresh(at("passed"), ...all.amendments.passed.map((one) =>
    make("li", { class: one.restore ? "rollback" : "" }, `Round ${whole.format(one.round)}: `, ...listed(effects(one, true)), ". ", make("bdi", { class: "reason" }, one.reason))));
}
setInterval(steering, 1000);

// Shows how much of its training the model has had, when the run will end, and who its stewards are.
function course({ end_tokens: end, discarded_tokens: discarded, paused, stewards, follows }, status) {
  const tokens = Math.max(0, status.tokens - discarded), secs = (end - tokens) / status.tokens_per_sec;
  let text = end ? `${short.format(tokens)} of ${short.format(end)} tokens (${Math.floor(100 * Math.min(1, tokens / end))}%).` : "This run has no end.";
  if (discarded) text += ` Rollbacks have discarded ${short.format(discarded)} ${end ? "more" : "tokens"}.`;
  if (end && tokens >= end) text += " Training is complete.";
  else if (paused) text = `The members have paused the run. ${text}`;
  else if (end && all.is_live && Number.isFinite(secs)) {
    const date = secs < 300 * 86400 ? ` (${when(Date.now() / 1000 + secs)})` : "";
    text += ` At this speed, training ends in ${duration(secs)}${date}.`;
  }
  at("course").hidden = !end && !paused && !stewards.length && !follows.length;
  refresh(at("end"), text);
  at("end").classList.toggle("paused", paused);
  at("done").hidden = !end;
  at("done").value = end ? Math.min(1, tokens / end) : 0;
  const ids = (list) => listed(list.map((id) => [make("code", { title: id }, ...who(id))]));
  const same = follows.length === stewards.length && follows.every((id) => stewards.includes(id));
  const own = same ? ["their votes"] : follows.length ? ["the votes of ", ...ids(follows)] : ["nobody's votes"];
  const named = stewards.length ? ["Stewards: ", ...ids(stewards), ". "] : [];
  refresh(at("stewards"), ...named, ...(named.length || follows.length ? ["This peer follows ", ...own, "."] : []));
}

// Returns the parts of one phrase for each thing that an amendment does. Voters see whole ids; later, short ones suffice.
function effects({ restore, changes }, hasPassed = false) {
  const shown = (text) => (hasPassed ? text.replace(/\b[0-9a-f]{64}\b/g, name) : text);
  const code = (text) => make("code", {}, make("bdi", {}, shown(text ?? "none")));
  const back = restore ? [[`back to the model after round ${whole.format(restore.round)}${hasPassed ? " (the shaded training is discarded)" : ""}`]] : [];
  return [...back, ...changes.map((one) => [code(one.key), " from ", code(one.old), " to ", code(one.new)])];
}

// Names the heaviest members for which something waits, and says until when an absent one is awaited.
function awaited(members) {
  const absence = (one) => (one.is_absent ? ", absent" : "");
  const named = members.slice(0, 3).map((one) => [make("code", { title: one.id }, ...who(one.id)), ` (${percent(one.share)} of the weight${absence(one)})`]);
  return [...listed(named), members.length > named.length ? ` and ${members.length - named.length} more` : ""];
}

// Returns the four parts of an open amendment: its content, the votes, this peer's vote, and the command.
function amendment(one) {
  const left = one.votes_at - Date.now() / 1000;
  let [own, word] = ["This peer has not voted. To agree, run this; to object, write no in place of yes:", "yes"];
  if (one.vote != null) [own, word] = [`This peer has voted ${one.vote ? "yes" : "no"}.`, null];
  else if (one.refusal != null) [own, word] = [`This peer cannot vote yes: ${one.refusal}. To object:`, "no"];
  else if (one.votes_at != null) [own, word] = [`This peer votes yes ${left > 0 ? `in ${duration(left)}` : "as soon as it is ready"}. To object:`, "no"];
  return [
    [
      make("h3", {}, make("code", { title: one.id }, name(one.id)), make("span", {}, " proposed by ", make("code", { title: one.author }, ...who(one.author)))),
      make("ul", {}, ...effects(one).map((parts) => make("li", {}, ...parts))),
      make("p", { class: "reason" }, make("bdi", {}, one.reason)),
    ],
    [
      make("meter", { value: one.yes, "aria-label": "Share of the votes for the amendment" }),
      `${percent(one.yes)} yes, ${percent(one.no)} no. It needs more than ${percent(one.needed)} by round ${whole.format(one.expires)}.`,
      ...(one.awaited.length ? [" It waits for ", ...awaited(one.awaited), "."] : []),
      one.awaited.some((member) => member.is_absent) ? " To end the wait sooner, ask them to run murmur join and to vote." : "",
    ],
    [make("strong", {}, own)],
    word ? [make("code", {}, `murmur vote ${name(one.id)} ${word}`)] : [],
  ];
}

// Draws a numbered line into the loss chart for each amendment that has passed, and shades the rounds that a rollback
// has discarded. `rounds` has the round of each point.
function marks(chart, rounds) {
  const { ctx, bbox } = chart, scale = uPlot.pxRatio;
  const x = (round) => chart.valToPos(chart.data[0][Math.max(0, rounds.findLastIndex((one) => one <= round))], "x", true);
  let free = 0;
  ctx.save();
  Object.assign(ctx, { font: `600 ${12 * scale}px system-ui`, textAlign: "left", textBaseline: "top", lineWidth: 1.5 * scale });
  ctx.setLineDash([4 * scale, 4 * scale]);
  all.amendments?.passed.forEach((one, i) => {
    // The chart may begin after the amendment, or end before it.
    if (!(rounds[0] <= one.round)) return;
    const place = x(one.round), ink = colour(one.restore ? "--bad" : "--wait");
    if (one.restore) {
      ctx.fillStyle = `${ink}1a`;
      ctx.fillRect(x(one.restore.round), bbox.top, place - x(one.restore.round), bbox.height);
    }
    if (one.round > zoomed().to) return;
    ctx.strokeStyle = ctx.fillStyle = ink;
    ctx.beginPath();
    ctx.moveTo(place, bbox.top);
    ctx.lineTo(place, bbox.top + bbox.height);
    ctx.stroke();
    const label = one.restore ? `${i + 1} rollback` : String(i + 1), width = ctx.measureText(label).width;
    const left = Math.max(free, Math.min(place - width / 2, ctx.canvas.width - width));
    ctx.fillText(label, left, bbox.top - 15 * scale);
    free = left + width + 6 * scale;
  });
  ctx.restore();
}

// ---- ledger

let accounts = [];
let ledgerVersion = null;
let isFetchingLedger = false;

// Fetches the balances if they may have changed: with each record, and when the peer stops.
async function ledger() {
  const version = all.status && `${all.status.record} ${all.is_live}`;
  if (isFetchingLedger || version === ledgerVersion) return;
  isFetchingLedger = true;
  const found = await fetch("ledger").then((answer) => (answer.ok ? answer.json() : null)).catch(() => null);
  isFetchingLedger = false;
  if (!found) return;
  ledgerVersion = version;
  accounts = found.members.toSorted((a, b) => b.provisional + b.vested - a.provisional - a.vested);
  const contested = accounts.some((one) => one.contested) ? " Some points wait, because members with at most half of the votes went on alone." : "";
  at("issued").textContent = `Every member keeps the same ledger. ${whole.format(found.issued)} points were issued so far. They become final when the work behind them can no longer be disputed.${contested}`;
  list();
  // A further record may have come meanwhile.
  ledger();
}
// Repeats a request that has failed.
setInterval(ledger, 5000);

function list() {
  const words = at("search").value.trim().toLowerCase();
  const shown = accounts.filter((one) => one.id.startsWith(words) || [one.address, all.names[one.id]].some((text) => text?.toLowerCase().includes(words)));
  // A public page gets no addresses.
  const hasAddresses = accounts.some((one) => "address" in one);
  at("address-head").hidden = !hasAddresses;
  at("search").placeholder = hasAddresses ? "Search an id, name or address" : "Search an id or name";
  const number = (count) => make("td", { class: "n" }, whole.format(count));
  const rows = shown.map((one) =>
    make("tr", {}, make("td", { class: "id", title: one.id }, ...who(one.id)), number(one.tokens), number(one.provisional + one.contested), number(one.final),
      number(one.slashed), number(one.audits), hasAddresses ? make("td", {}, one.address || "–") : null));
  const none = accounts.length ? "No member matches." : "The ledger begins with the first round.";
  at("ledger-rows").replaceChildren(...(rows.length ? rows : [make("tr", {}, make("td", { colspan: 7 }, none))]));
}
at("search").oninput = list;

// ---- charts

const colour = (variable) => getComputedStyle(document.documentElement).getPropertyValue(variable).trim();
const drawn = {};
let axis = "round";
let drawnRounds = [];

// The tokens of the run after each round. The curve may begin in the middle of the run, so this counts back from
// the total.
function tokens() {
  let left = all.status.tokens;
  const sums = new Array(all.rounds.length);
  for (let i = all.rounds.length - 1; i >= 0; i--) {
    sums[i] = left;
    left -= all.rounds[i].tokens;
  }
  return sums;
}

// The first and the last round that the charts show.
const zoomed = () => ({ from: +at("from").value, to: +at("to").value || Infinity });

function zoom(from, to) {
  [at("from").value, at("to").value] = [from, to];
  again();
}

// Zooms to the part of a chart that the visitor has dragged across.
function zoomToSelection(chart) {
  const { left, width } = chart.select, [from, to] = [left, left + width].map((x) => drawnRounds[chart.posToIdx(x)]);
  chart.setSelect({ width: 0, height: 0 }, false);
  // The chart must finish this event before it is replaced.
  if (from < to) setTimeout(zoom, 0, from, to);
}

function charts() {
  const { from, to } = zoomed(), first = all.rounds[0], start = first ? first.round - first.rounds + 1 : 1;
  at("begins").textContent = start > 1 ? `This peer has no records before round ${whole.format(start)}.` : "";
  [at("from").placeholder, at("to").placeholder] = [start, all.rounds.at(-1)?.round ?? ""];
  at("unzoom").disabled = !at("from").value && !at("to").value;
  // A round that the peer knows only from its record has no time, speed or traffic.
  const shown = all.rounds.map((one) => one.tokens > 0 && from <= one.round && one.round <= to && (axis !== "time" || one.t > 0));
  const only = (list) => list.filter((_, i) => shown[i]);
  const rounds = only(all.rounds), of = (key) => rounds.map((round) => round[key] || null), log = at("log").checked;
  drawnRounds = of("round");
  const x = { round: drawnRounds, time: of("t"), tokens: only(tokens()) }[axis];
  plot("loss-chart", [x, of("loss"), of("held_out")], [["in training", "--accent", nats], ["on held-out text", "--second", nats]], log);
  const hasTrained = all.rounds.some((round) => round.learning_rate != null);
  for (const id of ["rate-chart", "norm-chart"]) at(id).parentElement.hidden = !hasTrained;
  if (hasTrained) {
    plot("rate-chart", [x, rounds.map((round) => round.learning_rate)], [["by the schedule", "--accent", digits]]);
    plot("norm-chart", [x, of("gradient_norm")], [["before clipping", "--accent", digits]], log);
  }
  // A peer that catches up gets many rounds at once. They have no speed.
  const speed = rounds.map((round) => (round.t && round.secs > 0 ? round.tokens / round.secs : null));
  plot("speed-chart", [x, speed], [["tokens per second", "--accent", (value) => short.format(value)]]);
  plot("traffic-chart", [x, rounds.map((round) => (round.t ? round.sent / round.rounds : null))], [["sent", "--accent", bytes]]);
}

// A loss seldom spans a power of ten, so the logarithmic scale fits the data and has five evenly spaced ticks.
const LOG_SCALE = { distr: 3, range: (_, low, high) => (low > 0 ? [low / 1.02, high * 1.02] : [1, 10]) };
const LOG_AXIS = { splits: (_, i, low, high) => [0, 1, 2, 3, 4].map((step) => low * (high / low) ** (step / 4)), filter: (_, ticks) => ticks };

function plot(id, data, series, log = false) {
  if (drawn[id]) return drawn[id].setData(data);
  const place = at(id), time = axis === "time", number = axis === "round" ? whole : short;
  const look = { stroke: colour("--soft"), grid: { stroke: colour("--line"), width: 1 }, ticks: { show: false }, font: "12px system-ui" };
  const lines = series.map(([label, variable, show], i) => ({
    label, stroke: colour(variable), width: 2, value: (_, value) => (value == null ? "–" : show(value)),
    ...(i === 1 ? { paths: () => null, points: { show: true, size: 7, fill: colour(variable) } } : { fill: `${colour(variable)}1f`, points: { show: data[0].length < 2 } }),
  }));
  const show = series[0][2], tick = show === nats ? (loss) => String(+loss.toFixed(2)) : show;
  const options = {
    width: place.clientWidth, height: place.clientHeight - 28, cursor: { drag: { x: true, y: false, setScale: false } }, legend: { markers: { width: 0, fill: (_, i) => lines[i - 1]?.stroke } },
    ...(id === "loss-chart" ? { padding: [18, null, null, null] } : {}),
    hooks: { setSelect: [zoomToSelection], draw: id === "loss-chart" ? [(chart) => marks(chart, drawnRounds)] : [] },
    scales: { x: { time }, y: log ? LOG_SCALE : show === nats ? {} : { range: (_, low, high) => [0, 1.1 * high || 1] } },
    axes: [
      { ...look, size: 28, space: 70, ...(time ? {} : { values: (_, ticks) => ticks.map((tick) => (Number.isInteger(tick) ? number.format(tick) : "")) }) },
      { ...look, ...(log ? LOG_AXIS : {}), size: 56, values: (_, ticks) => ticks.map(tick) },
    ],
    series: [{ label: axis, value: (_, value) => (value == null ? "–" : time ? when(value) : number.format(value)) }, ...lines],
  };
  drawn[id] = new uPlot(options, data, place);
}

function again() {
  for (const id in drawn) drawn[id].destroy(), delete drawn[id];
  if (all.status) charts();
}

for (const button of document.querySelectorAll("[data-axis]")) {
  button.onclick = () => {
    axis = button.dataset.axis;
    for (const one of document.querySelectorAll("[data-axis]")) one.setAttribute("aria-pressed", String(one === button));
    again();
  };
}
for (const id of ["log", "from", "to"]) at(id).oninput = again;
at("unzoom").onclick = () => zoom("", "");
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", again);
let width = innerWidth;
addEventListener("resize", () => {
  if (innerWidth !== width) again();
  width = innerWidth;
});

listen();
