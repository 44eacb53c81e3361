// Live updates, the version slider, copying, theme and keys. Every page also works without this.
"use strict";

const root = document.documentElement;
const find = (selector) => document.querySelector(selector);
let timer, loading, paused, dragging;

root.classList.add("js");
try {
  root.dataset.theme = localStorage.theme ?? "";
} catch {
  // Storage is blocked: the system's theme applies.
}

// Changes only what differs, so that focus, scrolling, typed text and open details stay.
function patch(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  if (old.matches("select:focus") || old.isEqualNode(fresh)) return;
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
    if (name === "value") old.value = value;
  }
  if (old.matches("[data-steady] > :is(:hover, :focus-within)")) {
    // Rows must not move away from under the pointer.
    for (const row of old.children) patch(row, fresh.children.namedItem(row.id) ?? row);
  } else {
    patchChildren(old, fresh);
  }
}

function patchChildren(old, fresh) {
  const alike = (a, b) => a.nodeName === b.nodeName && a.id === b.id;
  let next = old.firstChild;
  const removeUntil = (end) => {
    while (next !== end) {
      const gone = next;
      next = next.nextSibling;
      gone.remove();
    }
  };
  for (const child of [...fresh.childNodes]) {
    let match = next;
    while (child.id && match && !alike(match, child)) match = match.nextSibling;
    if (match && alike(match, child)) {
      removeUntil(match);
      next = match.nextSibling;
      patch(match, child);
    } else {
      old.insertBefore(child, next);
    }
  }
  removeUntil(null);
}

// One request at a time. If the slider has moved meanwhile, the next one follows at once.
let wanted;
async function load() {
  if (loading) return;
  loading = true;
  const url = wanted;
  const began = performance.now();
  try {
    const options = { redirect: "manual", signal: AbortSignal.timeout(60000) };
    const response = await fetch(url ?? location.href, options);
    // The sign-in has expired. A proxy then refuses, or redirects to its own page for signing in.
    if (response.type === "opaqueredirect" || [401, 403].includes(response.status)) {
      return location.reload();
    }
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (url === wanted) {
      patch(find("main"), page.querySelector("main"));
      document.title = page.title;
      if (url) history.replaceState(null, "", url);
    }
    find("#offline").hidden = true;
  } catch {
    find("#offline").hidden = false;
  }
  loading = false;
  if (url !== wanted) return load();
  wanted = undefined;
  schedule(performance.now() - began);
}

// A slow page is refreshed less often.
function schedule(tookMs = 0) {
  clearTimeout(timer);
  const button = find("#live");
  if (!button) return;
  const everyMs = Number(find("main").dataset.refreshMs);
  const stale = "stale" in find("main").dataset || !find("#offline").hidden;
  button.textContent = !everyMs || paused ? "Not live" : stale ? "Retrying" : "Live";
  button.classList.toggle("on", button.textContent === "Live");
  button.disabled = !everyMs;
  if (!everyMs || paused || document.hidden) return;
  const delayMs = Math.min(Math.max(everyMs, 2 * tookMs), 10000);
  timer = setTimeout(() => (dragging ? schedule() : load()), delayMs);
}

function travel(slider) {
  find("#shown").textContent = slider.value;
  const form = new FormData(slider.form);
  if (slider.value === slider.max) form.delete("at"); // the newest version is live
  const fields = [...form].filter(([, value]) => value);
  wanted = `${location.pathname}?${new URLSearchParams(fields)}`;
  load();
}

async function copy(button) {
  const code = button.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
  } catch {
    // Plain HTTP on another machine has no clipboard API.
    getSelection().selectAllChildren(code);
    if (!document.execCommand("copy")) return;
  }
  button.textContent = "Copied";
  setTimeout(() => (button.textContent = "Copy"), 1500);
}

addEventListener("click", ({ target }) => {
  if (target.matches(".copy")) copy(target);
  if (target.id === "live") {
    paused = !paused;
    schedule();
  }
  if (target.id === "theme") {
    const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
    root.dataset.theme = (root.dataset.theme || system) === "dark" ? "light" : "dark";
    localStorage.theme = root.dataset.theme === system ? "" : root.dataset.theme;
  }
});

addEventListener("keydown", (event) => {
  const typing = event.target.matches("select, input:not([type=range])");
  if (typing || event.metaKey || (event.ctrlKey && !event.altKey)) return;
  const slider = find("#version");
  if (event.key === "/") {
    event.preventDefault();
    if (find("#search")) find("#search").select();
    else location.assign("/agents#search");
  } else if (slider && (event.key === "[" || event.key === "]")) {
    slider.stepUp(event.key === "]" ? 1 : -1);
    travel(slider);
  }
});

addEventListener("input", ({ target }) => target.id === "version" && travel(target));
addEventListener("pointerdown", ({ target }) => (dragging = target.id === "version"));
for (const name of ["pointerup", "pointercancel"]) addEventListener(name, () => (dragging = false));
for (const name of ["DOMContentLoaded", "visibilitychange"]) addEventListener(name, () => schedule());
