// What a visitor needs to decide about joining: the run's notice, its terms, its progress, and the command.
import { all, at, bytes, listed, make, percent, refresh, short, whole, withNames } from "./text.js";

// The command stays the same for so long after a visitor has touched it.
const HOLD_MILLIS = 20000;
let touchedAt = 0;
for (const kind of ["pointermove", "pointerdown", "keydown", "focusin"]) at("join").addEventListener(kind, () => (touchedAt = Date.now()));

/** @param {object} view */
export function invitation(view) {
  notice(view.about?.notice);
  progress(view.progress);
  about(view);
  join(view);
}

/** @param {{ text: string, link: string } | null | undefined} given */
function notice(given) {
  at("notice").hidden = !given;
  const { text = "", link = "" } = given ?? {};
  const anchor = /^https?:\/\//.test(link) ? make("a", { href: link, rel: "noreferrer nofollow" }, link) : null;
  refresh(at("notice"), text ? make("p", {}, make("bdi", {}, text)) : null, anchor);
}

/** @param {{ share: number | null, text: string } | null} given */
function progress(given) {
  at("course").hidden = !given;
  refresh(at("end"), given?.text);
  at("done").hidden = given?.share == null;
  at("done").value = given?.share ?? 0;
}

/**
 * Fills one of the run's terms, or hides it.
 * @param {string} id
 * @param {(string | null | undefined)[]} sentences
 */
function term(id, ...sentences) {
  const text = sentences.filter(Boolean).join(" ");
  at(id).parentElement.hidden = !text;
  refresh(at(id), ...withNames(text));
}

/** @param {{ text: string, chain: string, token: string, contract: string }[] | null} pay */
function offers(pay) {
  at("about-pay").parentElement.hidden = !pay;
  const offer = ({ text, chain, token, contract }) => [make("strong", {}, make("bdi", {}, text)), " The token is ", make("code", { class: "address" }, token),
    ` on chain ${chain}, and the contract is `, make("code", { class: "address" }, contract), ". "];
  const check = ["A member has announced this. Once you have joined, ", make("code", {}, "murmur payout check --rpc URL"), " verifies it."];
  refresh(at("about-pay"), ...(pay?.length ? [...pay.flatMap(offer), ...check] : ["Members earn points for their work. No offer of money is announced."]));
}

// Says what the run trains, on which text, and what a computer needs.
function about({ about: run, sets, pay, seats, leaders, margins, is_trained, status }) {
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
    `Linux, about ${bytes(run.gpu_bytes)} on an NVIDIA GPU, or ${bytes(run.cpu_bytes)} of memory to train on a CPU, and at least ${bytes(run.disk_bytes)} of disk, besides Murmur itself.`,
    run.upload_mbit ? ` The run is planned for an upload of ${whole.format(run.upload_mbit)} Mbit/s.` : "",
    run.update_bytes ? ` An update has up to ${bytes(run.update_bytes)}. In each round, a peer sends its own, and passes on and receives those of others.` : "");
  at("about-needs").parentElement.hidden = is_trained;
  offers(pay);
  term("about-seats", seats);
  term("about-leaders", leaders, status.round ? margins : null);
}

/** @param {object} view */
function join({ status: { ticket }, may_join, is_private, is_trained, join_options, headline, pay, own }) {
  at("over").hidden = !is_trained || Boolean(own);
  at("private").hidden = !is_private || is_trained;
  at("join").hidden = is_private || !may_join || (is_trained && (!ticket || headline.state === "bad"));
  at("join-head").textContent = is_trained ? "Get the model" : "Join this run";
  let how = "Install Murmur, then run this on a computer that has what the run needs:";
  if (is_trained) how = "Install Murmur, then run this to fetch the final model:";
  at("join-how").textContent = ticket ? how : "This page has no ticket at the moment. Come back later, or ask a member for one.";
  at("command").parentElement.hidden = at("more").hidden = !ticket;
  at("install").hidden = !ticket || Boolean(own);
  at("to-join").hidden = !ticket || is_private || is_trained || Boolean(own);
  at("paid").hidden = !ticket || is_trained || !pay?.length;
  refresh(at("standing"), ...withNames(own?.advice ?? ""));
  // A new ticket comes with every round. The one shown stays while somebody may be copying it.
  const isInUse = at("command").textContent && Date.now() < touchedAt + HOLD_MILLIS;
  if (ticket && !isInUse) at("command").textContent = `murmur join ${ticket}${join_options}`;
}
at("more").ontoggle = () => (at("code").src = `ticket.svg?${all.view.status.record}`);

at("copy").onclick = async () => {
  getSelection().selectAllChildren(at("command"));
  // A page without encryption has no `navigator.clipboard`, but may copy its selection.
  const isCopied = await navigator.clipboard?.writeText(at("command").textContent).then(() => true, () => false);
  at("copy").textContent = isCopied || document.execCommand("copy") ? "Copied" : "Selected";
  setTimeout(() => (at("copy").textContent = "Copy"), 2000);
};
