// Shared components. Strings only ever become text nodes or attribute values, never markup.

import { withQuery } from "./api.js";
import { visible, words } from "./format.js";

const SVG_TAGS = new Set(["svg", "g", "path", "line", "rect", "circle", "text"]);
const isContent = (child) => child != null && child !== false && child !== "";

/** Creates an element from `tag.class.class`, optional attributes and event handlers, and children. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag || "div");
  element.classList.add(...classes.filter(Boolean));
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element[name] = value;
    else if (value != null && value !== false)
      element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter(isContent));
  return element;
}

/** Updates the children of `parent` in place, which preserves focus, selection and animations. */
export function patch(parent, ...content) {
  const wanted = [...h("", content).childNodes];
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
  wanted.forEach((next, index) => {
    const node = parent.childNodes[index];
    if (!node) return parent.append(next);
    // The key keeps the focus from moving to a button that acts on another resource.
    if (node.nodeName !== next.nodeName || node.dataset?.key !== next.dataset?.key) {
      return node.replaceWith(next);
    }
    if (node instanceof Text) {
      if (node.data !== next.data) node.data = next.data;
    } else if (!node.classList.contains("live")) {
      for (const name of node.getAttributeNames()) {
        if (!next.hasAttribute(name) && name !== "aria-busy") node.removeAttribute(name);
      }
      for (const { name, value } of next.attributes) {
        if (node.getAttribute(name) !== value) node.setAttribute(name, value);
      }
      for (const handler of ["onclick", "onchange", "onsubmit"]) node[handler] = next[handler];
      if (node.type === "checkbox") node.checked = next.checked;
      patch(node, ...next.childNodes);
    }
  });
}

/**
 * Shows the result of the asynchronous function `render`, or its error. Renders again after every
 * action and, with `everyMs`, periodically while the tab is visible.
 */
export function live(render, everyMs) {
  const element = h(".live", h("p.loading", "Loading…"));
  let timer;
  let latestRun = 0;
  element.refresh = async () => {
    clearTimeout(timer);
    if (!element.isConnected) return;
    const run = ++latestRun;
    const content = await render().catch((error) =>
      notice("bad", error.message, button("Retry", element.refresh)),
    );
    if (run !== latestRun) return;
    const hadFocus = element.contains(document.activeElement);
    patch(element, content);
    // Keeps keyboard users in this view if the focused row was replaced.
    if (hadFocus && !element.contains(document.activeElement))
      element.querySelector("a, button")?.focus({ preventScroll: true });
    if (everyMs && !document.hidden) timer = setTimeout(element.refresh, everyMs);
  };
  setTimeout(element.refresh);
  return element;
}

export const refresh = () => document.querySelectorAll(".live").forEach((view) => view.refresh());

// Navigation

export const href = (page, params) => withQuery(`#/${page}`, params);
export const link = (content, page, params) => h("a", { href: href(page, params) }, content);
export const go = (page, params) => location.assign(href(page, params));

export function route() {
  const [, page, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/);
  return { page, params: Object.fromEntries(new URLSearchParams(query)) };
}

/** Returns the URL of the first page of the current view, with changed parameters. */
export const hrefWith = (changes) =>
  href(route().page, { ...route().params, after: null, ...changes });

/** Creates a tab bar and the selected view. `views` maps tab names to functions. */
export function tabs(params, kept, views) {
  const names = Object.keys(views).filter((name) => views[name]);
  const current = names.includes(params.tab) ? params.tab : names[0];
  const tab = (name) =>
    h(
      "a",
      {
        href: href(route().page, { ...kept, tab: name }),
        "aria-current": name === current && "page",
      },
      words(name),
    );
  return [h("nav.tabs", { "aria-label": "Sections" }, names.map(tab)), views[current](params)];
}

/**
 * Creates pagination links. The cursor is part of the URL, so Back returns to the previous page.
 * `params` are further parameters of the next page.
 */
export function pager(next, params) {
  const first = route().params.after && h("a.button", { href: hrefWith({}) }, "First page");
  const more = next && h("a.button", { href: hrefWith({ ...params, after: next }) }, "Next page");
  return (first || more) && h(".pager", first, more);
}

/** Creates a text box that sets a URL parameter. */
export function filter(name, label, placeholder = label) {
  const onsubmit = (event) => {
    event.preventDefault();
    const previous = location.hash;
    location.assign(hrefWith({ [name]: event.target.elements[name].value }));
    if (location.hash === previous) refresh();
  };
  const value = route().params[name];
  return h(
    "form.filter",
    { onsubmit },
    icon("search"),
    h("input", { type: "search", name, value, placeholder, "aria-label": label }),
  );
}

/** Creates a drop-down list that sets a URL parameter. */
export const picker = (name, label, options, value) =>
  h(
    "label.picker",
    label,
    select(options, value, {
      name,
      onchange: (event) => location.assign(hrefWith({ [name]: event.target.value })),
    }),
  );

// Content

const ICONS = {
  overview: "M3 12h4l3-8 4 16 3-8h4",
  regions: "M12 3a9 9 0 100 18 9 9 0 000-18c-5 5-5 13 0 18 5-5 5-13 0-18M3 12h18",
  placements: "M12 21c-4-4-7-7-7-11a7 7 0 0114 0c0 4-3 7-7 11m0-13a2 2 0 100 4 2 2 0 000-4",
  storage: "M4 5h16v6H4zM4 13h16v6H4zM7 8h2M7 16h2",
  buckets: "M4 6c0-4 16-4 16 0S4 10 4 6l2 13c1 3 11 3 12 0l2-13",
  records: "M4 5h16v14H4zM4 10h16M4 14.5h16M10 5v14",
  conflicts: "M12 21v-8L5 5m7 8 7-8M5 10V5h4m10 5V5h-4",
  access: "M12 3l8 3v6c0 4-3 8-8 9-5-1-8-5-8-9V6zM9 12l2 2 4-4",
  jobs: "M12 3a9 9 0 100 18 9 9 0 000-18m0 4v5l3 3",
  search: "M10 4a6 6 0 100 12 6 6 0 000-12m5 11 5 5",
  directory: "M3 5h6l2 3h10v11H3z",
  file: "M6 3h8l4 4v14H6zm7 0v5h5",
  ascending: "M7 14l5-5 5 5",
  descending: "M7 10l5 5 5-5",
  theme: "M20 14A8 8 0 1110 4a7 7 0 0010 10",
};
export const icon = (name) =>
  h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: ICONS[name] }));

/** Displays a name that a user has chosen. */
export const name = (text) => h("bdi.name", visible(text));
export const muted = (...content) => h("span.muted", content);
export const code = (content) => h("pre", { tabindex: 0 }, content);
/** Displays a server message, in which backticks enclose commands and option names. */
export const prose = (text) =>
  text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", part) : part));
export const actions = (...content) => h(".actions", content);
export const empty = (title, hint) => h(".empty", h("strong", title), hint && h("p", hint));
export const notice = (tone, content, action) =>
  h(`.notice.${tone}`, { role: tone === "bad" ? "alert" : "status" }, h("", content), action);

export function header(title, subtitle, ...buttons) {
  return h(
    "header.page",
    h("", h("h1", { tabindex: -1 }, title), h("p.muted", subtitle)),
    actions(buttons),
  );
}

export const card = (title, buttons, ...content) =>
  h("section.card", h("header", title && h("h2", title), actions(buttons)), content);

export const facts = (entries) =>
  h(
    "dl",
    Object.entries(entries).map(
      ([term, value]) => isContent(value) && [h("dt", term), h("dd", value)],
    ),
  );

const TONES = {
  good: ["healthy", "up", "active", "succeeded", "complete", "current", "enabled", "put"],
  warn: [
    "degraded",
    "recovering",
    "paused",
    "resync",
    "joining",
    "unconfirmed",
    "leaving",
    "drained",
    "draining",
    "full",
    "pending",
    "restarting",
    "reduced",
  ],
  bad: [
    "unhealthy",
    "unreachable",
    "down",
    "quarantined",
    "evicting",
    "at_risk",
    "unavailable",
    "lost",
    "failed",
    "read_only",
    "failing",
    "revoked",
    "invalidated",
    "delete",
  ],
};
export const toneOf = (state) =>
  Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "";
export const badge = (state, tone = toneOf(state)) => h(`span.badge.${tone}`, words(state));

export const meter = (value, max, label) =>
  h(".meter", label, h("progress", { value, max: max || 1, "aria-label": label }));

const plainHeading = (label) => h("th", { scope: "col", "data-label": label }, label);

/** Creates a table. `columns` maps headings to functions of a row, the first of which identifies it. */
export function table(rows, columns, whenEmpty, heading = plainHeading) {
  if (!rows.length) return whenEmpty;
  const shown = Object.entries(columns).filter(([, cell]) => cell);
  const render = (row) => {
    const cells = shown.map(([label, cell]) =>
      h("td", { "data-label": label }, h("", [cell(row)])),
    );
    return h("tr", { "data-key": cells[0].textContent }, cells);
  };
  const headings = shown.map(([label]) => heading(label));
  return h(".table", h("table", h("thead", h("tr", headings)), h("tbody", rows.map(render))));
}

// Actions

const notify = (element) => document.getElementById("notifications").appendChild(element);

export function toast(tone, message) {
  const element = notify(
    notice(
      tone,
      message,
      button("Dismiss", () => element.remove()),
    ),
  );
  if (tone === "good") setTimeout(() => element.remove(), 4000);
}

/**
 * Runs a task that continues while the user visits other pages, and shows its result. The task
 * receives the `signal` of a Cancel button and a function to `show` its progress.
 */
export async function inBackground(task) {
  const cancellation = new AbortController();
  const { signal } = cancellation;
  addEventListener("beforeunload", (event) => event.preventDefault(), { signal });
  const progress = h("");
  const cancel = button("Cancel", () => cancellation.abort(new Error("the task was canceled")));
  const panel = notify(h(".notice", { "aria-live": "off" }, progress, cancel));
  try {
    const result = await task({ signal, show: (...content) => patch(progress, content) });
    if (result) toast("good", result);
  } catch (error) {
    toast("bad", error.message);
  }
  cancellation.abort();
  panel.remove();
  refresh();
}

/** Runs an action unless it is already running. A string result is shown as a confirmation. */
export async function run(control, action, onError = (error) => toast("bad", error.message)) {
  if (control.ariaBusy) return;
  control.ariaBusy = "true";
  try {
    const result = await action();
    if (typeof result === "string") toast("good", result);
    if (result !== undefined) refresh();
  } catch (error) {
    onError(error);
  }
  control.ariaBusy = null;
}

/** Creates a button. The page is refreshed unless `action` returns undefined. */
export const button = (label, action, style = "") =>
  h(
    `button.${style}`,
    { type: "button", onclick: (event) => run(event.currentTarget, action) },
    label,
  );

function select(options, value, attributes) {
  const entries = Array.isArray(options)
    ? options.map((option) => [option, option || "None"])
    : Object.entries(options);
  return h(
    "select",
    attributes,
    entries.map(([option, label]) =>
      h("option", { value: option, selected: option === value }, label),
    ),
  );
}

let fieldCount = 0;

/** Creates a labeled form control: a list with `options`, a text area with `rows`, or an input. */
export function field(name, label, { value, options, hint, ...rest } = {}) {
  const id = `field-${fieldCount++}`;
  const attributes = {
    id,
    name,
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
    "aria-describedby": hint && `${id}-hint`,
    ...rest,
  };
  const control = options
    ? select(options, value, attributes)
    : rest.rows
      ? h("textarea", attributes, value)
      : h("input", { value, ...attributes });
  return h(
    ".field",
    h("label", { for: id }, label),
    control,
    hint && h("small", { id: `${id}-hint` }, hint),
  );
}

/** Creates a form that passes its values to `submit`, and keeps them if `submit` fails. */
export function form(content, buttons, submit) {
  const problem = h(".problem");
  const onsubmit = (event) => {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(event.target));
    patch(problem);
    run(
      event.target,
      () => submit(values),
      (error) => patch(problem, notice("bad", error.message)),
    );
  };
  return h("form.stack", { onsubmit }, content, problem, actions(buttons));
}

/** Opens a modal dialog. Without `submit`, the dialog only displays its content. */
export function dialog(title, content, submit, { label = "Save", style = "primary" } = {}) {
  const buttons = [
    button(submit ? "Cancel" : "Close", () => element.close()),
    submit && h(`button.${style}`, label),
  ];
  const body = form(content, buttons, async (values) => {
    const result = await submit?.(values);
    element.close();
    return result ?? null;
  });
  const element = h(
    "dialog",
    { "aria-label": title, onclose: () => element.remove() },
    h("h2", title),
    body,
  );
  document.body.appendChild(element).showModal();
}

/** Creates a button for a destructive action, which the user confirms by typing the resource's name. */
export function dangerButton(label, resource, consequence, action, fields = () => []) {
  const submit = (values) => {
    if (values.confirmation !== visible(resource))
      throw new Error("The name does not match. Nothing was changed.");
    return action(values);
  };
  const content = () => [
    h("p", consequence),
    fields(),
    field("confirmation", ["Type ", h("code", name(resource)), " to confirm"], { required: true }),
  ];
  return button(
    label,
    () => dialog(label, content(), submit, { label, style: "primary.danger" }),
    "danger",
  );
}

/** Shows labeled values for the user to copy. The clipboard API requires HTTPS or localhost. */
export function showCopyable(title, explanation, values) {
  const row = ([label, value]) => {
    const onclick = (event) =>
      navigator.clipboard.writeText(value).then(() => patch(event.target, "Copied"));
    const rows = Math.min(4, Math.ceil(value.length / 48));
    const onfocus = (event) => event.target.select();
    return h(
      ".copyable",
      field("text", label, { value, rows, readonly: true, onfocus }),
      navigator.clipboard &&
        h("button", { type: "button", title: `Copy: ${label}`, onclick }, "Copy"),
    );
  };
  dialog(title, [h("p", explanation), Object.entries(values).map(row)]);
}
