// What the server has sent, and the helpers that turn it into text.

export const at = (id) => document.getElementById(id);
// `view` is the latest update. `view.rs` describes it.
export const all = { view: {}, rounds: [], samples: [], news: [], names: {}, passed: [], held_out: null };

export const whole = new Intl.NumberFormat("en");
export const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const clock = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit" });
const day = new Intl.DateTimeFormat([], { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit" });
export const nats = (loss) => (loss == null ? "–" : loss.toFixed(3));
export const bytes = (count) => `${short.format(count).replace("K", "k").replace("B", "G")}B`;
export const digits = (value) => (value && (value < 0.001 || value >= 1e5) ? value.toExponential(1) : String(+value.toPrecision(3)));
export const shortId = (id) => id.slice(0, 10);
export const percent = (share) => `${Math.round(1000 * share) / 10}%`;
export const listed = (items) => items.flatMap((item, i) => (i ? [", ", ...item] : item));
export const when = (t) => (Math.abs(Date.now() / 1000 - t) < 80000 ? clock : day).format(t * 1000);

// An element with text and children. Text is never read as HTML, since strangers write some of it.
export function make(tag, attributes, ...inside) {
  const made = document.createElement(tag);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...inside.filter((part) => part != null));
  return made;
}

// Replaces an element's children unless they stay the same, so that a selection survives.
export function refresh(place, ...children) {
  const made = make("div", {}, ...children);
  if (made.innerHTML !== place.innerHTML) place.replaceChildren(...made.childNodes);
}

/**
 * Returns a member's id, its roles, and the name that it has given itself. `bdi` keeps a name from reordering the text around it.
 * @param {string} id
 * @param {boolean} hasRoles
 * @returns {HTMLElement}
 */
export function who(id, hasRoles = true) {
  const roles = (hasRoles && all.view.about?.roles[id]) || [];
  const name = all.names[id] ? [" ", make("bdi", { class: "name" }, all.names[id])] : [];
  const marks = roles.flatMap((role) => [" ", make("b", { class: "role" }, role)]);
  return make("span", { class: "who", title: id }, make("code", {}, shortId(id)), ...marks, ...name);
}

/**
 * Returns the parts of one of the server's sentences, with a name beside each short id that only one known key has.
 * @param {string} text
 * @returns {(string | HTMLElement)[]}
 */
export function withNames(text) {
  const known = [...new Set([...Object.keys(all.names), ...Object.keys(all.view.about?.roles ?? {})])];
  return text.split(/\b([0-9a-f]{10})\b/).map((part, i) => {
    const ids = i % 2 ? known.filter((id) => id.startsWith(part)) : [];
    return ids.length === 1 ? who(ids[0], false) : part;
  });
}

/**
 * Returns a sentence for the terminal with only the short ids of its members, so that a name cannot pass for a role.
 * @param {string} text
 * @returns {string}
 */
export function withoutNames(text) {
  return Object.entries(all.names).reduce((text, [id, name]) => text.replaceAll(`${name} (${shortId(id)})`, shortId(id)), text);
}
