// The amendments that are open, and those that have passed.
import { all, at, make, refresh, shortId, who, whole, withNames } from "./text.js";

/** @param {object} view */
export function amendments({ open, own }) {
  at("amendments").hidden = !open.length;
  const place = at("open"), ids = String(open.map((one) => one.id));
  if (place.dataset.ids !== ids) {
    place.dataset.ids = ids;
    place.replaceChildren(...open.map(() => make("article", {}, make("div", {}), make("p", { class: "votes" }), make("p", {}), make("div", { class: "command" }))));
  }
  open.forEach((one, i) => parts(one).forEach((part, j) => refresh(place.children[i].children[j], ...part)));
  at("passed").hidden = !all.passed.length;
  refresh(at("passed"), ...all.passed.map(passed));
  const follows = own?.follows.map(shortId).join(", ");
  refresh(at("follows"), ...(follows ? withNames(`This peer follows the votes of ${follows}.`) : []));
}

/**
 * Returns the four parts of an open amendment: its content, the votes, this peer's vote, and the command.
 * @param {object} one
 * @returns {(string | HTMLElement)[][]}
 */
function parts(one) {
  const [own, command] = one.own ?? [];
  return [
    [
      make("h3", {}, make("code", { title: one.id }, shortId(one.id)), make("span", {}, " proposed by ", who(one.author))),
      make("ul", {}, ...one.effects.map((effect) => make("li", {}, ...withNames(effect)))),
      make("p", { class: "reason" }, make("bdi", {}, one.reason)),
    ],
    [make("meter", { value: one.yes, "aria-label": "Share of the votes for the amendment" }), ...withNames(one.votes)],
    own ? [make("strong", {}, own)] : [],
    command ? [make("code", {}, command)] : [],
  ];
}

/**
 * @param {object} one
 * @returns {HTMLElement}
 */
function passed(one) {
  const isRollback = one.restored != null, shade = isRollback ? " The shaded training is discarded." : "";
  const text = `Round ${whole.format(one.round)}: ${one.effects.join("; ")}.${shade} `;
  return make("li", { class: isRollback ? "rollback" : "" }, ...withNames(text), make("bdi", { class: "reason" }, one.reason));
}
