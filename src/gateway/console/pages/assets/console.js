// Live updates and the theme switch. Every page also works without this script.
//
// A live page fetches itself again and patches its `data-live` regions in place, matching elements by id. Markup comes
// only from the server's templates: this script never builds any from text.
"use strict";

const REQUEST_TIMEOUT_MS = 20_000;
const RETRY_MS_MAX = 4_000;
const TAIL_ROWS_MAX = 200;

const root = document.documentElement;
const byId = (id) => document.getElementById(id);

// Browsers that block storage throw on every access. The theme then lasts for one page.
function withStorage(action) {
  try {
    return action(localStorage);
  } catch {
    return null;
  }
}

// This runs before the first paint, so that a page never flashes in the other theme.
root.dataset.theme = withStorage((storage) => storage.getItem("theme")) ?? "system";

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const current = root.dataset.theme === "system" ? system : root.dataset.theme;
  const next = current === "dark" ? "light" : "dark";
  root.dataset.theme = next === system ? "system" : next;
  withStorage((storage) => storage.setItem("theme", root.dataset.theme));
}

function isSelected(node) {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(node, true);
}

function isInUse(node) {
  return node.contains(document.activeElement) || isSelected(node);
}

function patch(node, fresh) {
  if (node.isEqualNode(fresh)) return;
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (!isSelected(node)) node.nodeValue = fresh.nodeValue;
    return;
  }
  if (node.matches("input:not([type=hidden]), select, textarea")) return;

  for (const name of new Set([...node.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === node.getAttribute(name)) continue;
    if (value === null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  patchChildren(node, fresh);
}

// Children are matched by id, and those without one by their order among the children of the same kind.
function keyedChildren(parent) {
  const counts = new Map();
  return new Map(
    [...parent.childNodes].map((child) => {
      const kind = child.nodeType === Node.ELEMENT_NODE && child.getAttribute("id") || child.nodeName;
      counts.set(kind, (counts.get(kind) ?? 0) + 1);
      return [`${kind} ${counts.get(kind)}`, child];
    }),
  );
}

function patchChildren(parent, freshParent) {
  const current = keyedChildren(parent);
  const wanted = keyedChildren(freshParent);
  for (const [key, child] of current) {
    if (!wanted.has(key) && !isSelected(child)) child.remove();
  }

  let previous = null;
  for (const [key, fresh] of wanted) {
    const child = current.get(key) ?? fresh;
    const place = previous ? previous.nextSibling : parent.firstChild;
    if (child !== fresh) patch(child, fresh);
    // Moving an element would take the focus and the selection from it.
    if (child !== place && (child === fresh || !isInUse(child))) parent.insertBefore(child, place);
    previous = child;
  }
}

// A live tail receives only new records. The oldest rows make room, except those that are being read.
function prependRows(list, fresh) {
  const rows = [...fresh.children].filter((row) => !byId(row.id));
  for (const row of rows) row.classList.add("arrived");
  list.prepend(...rows);
  for (const row of [...list.children].slice(TAIL_ROWS_MAX)) {
    if (!row.open && !isInUse(row)) row.remove();
  }
}

function applyPage(page) {
  for (const region of document.querySelectorAll("[data-live]")) {
    const fresh = page.getElementById(region.id);
    if (fresh && region.dataset.live === "prepend") prependRows(region, fresh);
    else if (fresh) patch(region, fresh);
  }
  byId("main").dataset.poll = page.getElementById("main").dataset.poll;
}

function startPolling(main, toggle) {
  const intervalMs = Number(main.dataset.interval);
  const tailToggle = document.querySelector("[data-pause]");
  // The page for an unavailable cluster is replaced as soon as there is another one.
  const isWaiting = Boolean(byId("retry"));
  let paused = false;
  let failures = 0;
  let timer;
  let request;

  function show(problem) {
    const state = paused ? "paused" : problem ? "offline" : "live";
    toggle.dataset.state = state;
    if (tailToggle) tailToggle.textContent = paused ? "Resume" : "Pause";
    toggle.querySelector(".label").textContent = { paused: "Paused", offline: "Reconnecting", live: "Live" }[state];
    byId("stale").hidden = !problem;
    // Screen readers announce each change of this text.
    if (problem && byId("stale-reason").textContent !== problem) byId("stale-reason").textContent = problem;
  }

  // Returns the reason why the page could not be updated, if any.
  async function refresh(signal) {
    const response = await fetch(main.dataset.poll, { headers: { "X-Live": "1" }, cache: "no-store", signal });
    if (response.redirected || response.status === 401) return "Your session has ended. Reload the page to log in.";

    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (isWaiting) return response.status < 500 ? location.replace(main.dataset.poll) : undefined;
    if (response.ok && page.getElementById("main")?.dataset.poll) return applyPage(page);
    return page.querySelector("[role=alert]")?.textContent.trim() ?? `HTTP status ${response.status}.`;
  }

  async function poll() {
    const own = (request = new AbortController());
    const started = performance.now();
    const signal = AbortSignal.any([own.signal, AbortSignal.timeout(REQUEST_TIMEOUT_MS)]);
    const problem = await refresh(signal).catch(() => "The console does not respond.");
    if (own.signal.aborted) return;

    failures = problem ? failures + 1 : 0;
    // A single failure is normal during an election.
    show(failures > 1 ? problem : undefined);
    // A slow cluster is polled less often.
    schedule(Math.max(intervalMs, Math.min(failures * intervalMs, RETRY_MS_MAX), performance.now() - started));
  }

  function schedule(delayMs) {
    clearTimeout(timer);
    request?.abort();
    if (!paused && !document.hidden) timer = setTimeout(poll, delayMs);
  }

  for (const button of [toggle, tailToggle].filter(Boolean)) {
    button.hidden = false;
    button.addEventListener("click", () => {
      paused = !paused;
      show();
      schedule(0);
    });
  }
  document.addEventListener("visibilitychange", () => schedule(0));
  schedule(intervalMs);
}

function focusSearch(event) {
  const search = document.querySelector("input[type=search]");
  const isPlainSlash = event.key === "/" && !event.ctrlKey && !event.metaKey && !event.altKey;
  if (!isPlainSlash || !search || event.target.matches("input, select, textarea")) return;
  event.preventDefault();
  search.focus();
}

document.addEventListener("DOMContentLoaded", () => {
  byId("theme")?.removeAttribute("hidden");
  byId("theme")?.addEventListener("click", switchTheme);
  document.addEventListener("keydown", focusSearch);

  // A notice reports one action, so it must not return with a reload or a bookmark.
  const url = new URL(location);
  if (url.searchParams.has("done")) {
    url.searchParams.delete("done");
    history.replaceState(null, "", url);
  }

  if (byId("main").dataset.poll) startPolling(byId("main"), byId("live"));
});
