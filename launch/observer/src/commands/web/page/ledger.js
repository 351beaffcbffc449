// The members' balances, and the search in them.
import { all, at, make, who, whole } from "./text.js";

let accounts = [];
let ledgerVersion = null;
let isFetchingLedger = false;

// Fetches the balances if they may have changed: with each record, and when the peer stops.
export async function ledger() {
  const version = all.view.status ? `${all.view.status.record} ${all.view.is_live}` : null;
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

export function list() {
  const words = at("search").value.trim().toLowerCase();
  const shown = accounts.filter((one) => one.id.startsWith(words) || [one.address, all.names[one.id]].some((text) => text?.toLowerCase().includes(words)));
  // A public page gets no addresses.
  const hasAddresses = accounts.some((one) => "address" in one);
  at("address-head").hidden = !hasAddresses;
  at("search").placeholder = hasAddresses ? "Search an id, name or address" : "Search an id or name";
  const number = (count) => make("td", { class: "n" }, whole.format(count));
  const rows = shown.map((one) =>
    make("tr", {}, make("td", { class: "id", title: one.id }, who(one.id), one.id === all.view.own?.me.id ? make("b", { class: "own" }, "this peer") : null), number(one.final), number(one.provisional + one.contested), number(one.tokens),
      number(one.slashed), number(one.audits), hasAddresses ? make("td", {}, one.address || "–") : null));
  const none = accounts.length ? "No member matches." : "The ledger begins with the first round.";
  at("ledger-rows").replaceChildren(...(rows.length ? rows : [make("tr", {}, make("td", { colspan: 7 }, none))]));
}
at("search").oninput = list;
