// Entry point: sign-in, navigation and routing. See docs/guides/console.md.

import { accessPage } from "./access.js";
import { ROOT, get, isAdmin, remove, renewSession, request, state, withQuery } from "./api.js";
import { bucketsPage } from "./buckets.js";
import { conflictsPage } from "./conflicts.js";
import { words } from "./format.js";
import { jobsPage } from "./jobs.js";
import { storagePage } from "./storage.js";
import { overviewPage } from "./overview.js";
import { placementsPage } from "./placements.js";
import { recordsPage } from "./records.js";
import { regionsPage } from "./regions.js";
import {
  actions,
  button,
  field,
  form,
  h,
  header,
  href,
  icon,
  live,
  muted,
  name,
  notice,
  patch,
  refresh,
  route,
} from "./ui.js";

const SESSION_RENEWAL_MS = 60_000;
const app = document.getElementById("app");
const logo = () => h("span.logo", h("img", { src: "icon.svg", alt: "" }), "Atoll");

/** Returns the pages that the user's role can use. The server enforces the permissions. */
function pages() {
  const { is_cluster_admin, has_policy, namespaces } = state.session;
  const managesTenant = isAdmin() && !has_policy && !namespaces;
  return {
    ...(is_cluster_admin && { overview: overviewPage, regions: regionsPage }),
    ...(is_cluster_admin && { placements: placementsPage, storage: storagePage }),
    buckets: bucketsPage,
    records: recordsPage,
    ...(managesTenant && { conflicts: conflictsPage, access: accessPage }),
    ...(is_cluster_admin && { jobs: jobsPage }),
  };
}

function showPage() {
  if (!state.session) return;
  const names = Object.keys(pages());
  const current = route().page || names[0];
  const item = (page) =>
    h(
      "a",
      { href: href(page), "aria-current": page === current && "page" },
      icon(page),
      words(page),
    );
  patch(app.querySelector("nav"), names.map(item));
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  const focusedControl = document.activeElement.name;
  const content = app.querySelector("#content");
  try {
    if (!names.includes(current))
      throw new Error("This page does not exist, or your role cannot use it.");
    content.replaceChildren(h(".stack", pages()[current](route().params)));
  } catch (error) {
    content.replaceChildren(header("Page not available", error.message));
  }
  const heading = content.querySelector("h1");
  document.title = `${heading.textContent} · Atoll`;
  (document.getElementsByName(focusedControl)[0] ?? heading).focus();
}

async function regionBanner() {
  state.topology = await get("topology");
  const { region: local, regions } = state.topology;
  const down = regions.filter(({ reachable }) => !reachable).map(({ region }) => region);
  return (
    down.length > 0 &&
    notice("warn", [
      h("strong", `${local} cannot reach ${down.join(", ")}. `),
      "Local reads and writes continue, and changes replicate when the link is restored.",
    ])
  );
}

function toggleTheme() {
  const root = document.documentElement;
  const isDark = root.dataset.theme
    ? root.dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = root.dataset.theme = isDark ? "light" : "dark";
}

function shell() {
  const { session, topology } = state;
  const signOut = () => remove("auth/session").then(() => location.assign(`${ROOT}/console/`));
  const signIn = () => get("auth/providers").then(showSignIn);
  return h(
    ".shell",
    h(
      "aside",
      button("Skip to content", () => app.querySelector("h1").focus(), "skip"),
      h(".brand", logo(), muted(`${topology.cluster} · ${topology.region}`)),
      h("nav", { "aria-label": "Main" }),
      h(
        ".account",
        h(
          ".identity",
          h("strong", name(session.name ?? words(session.kind))),
          muted(session.role, session.tenant && ` of ${session.tenant}`),
        ),
        actions(
          session.kind === "anonymous"
            ? state.hasAccessKeys && button("Sign in", signIn)
            : button("Sign out", signOut),
          h(
            "button",
            { "aria-label": "Switch theme", title: "Switch theme", onclick: toggleTheme },
            icon("theme"),
          ),
        ),
      ),
    ),
    h("main", h(".banner", live(regionBanner, 3000)), h("", { id: "content" })),
  );
}

/** Returns the reason for a failed sign-in that this tab started. A link could contain any text. */
function takeLoginError() {
  const wasStarted = sessionStorage.loginStarted;
  delete sessionStorage.loginStarted;
  const reason = new URLSearchParams(location.search).get("login_error");
  return reason && (wasStarted ? reason : "The sign-in failed. Try again.");
}

function showSignIn({ providers, access_keys }) {
  const problem = state.session
    ? state.session.kind !== "anonymous" && "Your session has ended. Sign in again."
    : takeLoginError();
  state.session = null;
  dispatchEvent(new Event("hashchange"));
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  document.title = "Sign in · Atoll";
  const returnTo = `/console/${location.hash}`;
  history.replaceState(null, "", ROOT + returnTo);
  const provider = ({ name, display_name }) =>
    h(
      "a.button.primary",
      {
        href: withQuery(`${ROOT}/v1/auth/login`, { provider: name, return_to: returnTo }),
        onclick: () => (sessionStorage.loginStarted = true),
      },
      `Continue with ${display_name}`,
    );
  const key = [
    field("id", "Access key ID", { autocomplete: "username" }),
    field("secret", "Secret key", {
      type: "password",
      autocomplete: "current-password",
      hint: "For a token of the form ID.SECRET, leave the ID empty.",
    }),
  ];
  const submit = ({ id, secret }) => {
    const token = [id.trim(), secret.trim()].filter(Boolean).join(".");
    return request("POST", "auth/session", { json: { key: token } }).then(start);
  };
  app.replaceChildren(
    h(
      "main.sign-in.card.stack",
      logo(),
      h("h1", "Sign in"),
      problem && notice("bad", problem),
      providers.map(provider),
      access_keys
        ? form(key, h(providers.length ? "button" : "button.primary", "Sign in"), submit)
        : notice(
            "warn",
            "This node has no auth.key. Open the console at the address in regions.toml, or enable authentication.",
          ),
    ),
  );
}

async function start() {
  try {
    const options = await get("auth/providers");
    if (!options.signed_in || location.search.includes("login_error")) return showSignIn(options);
    state.hasAccessKeys = options.access_keys;
    delete sessionStorage.loginStarted;
    const session = await get("auth/session");
    Object.assign(state, { session, topology: await get("topology") });
    app.replaceChildren(shell());
    showPage();
  } catch (error) {
    app.replaceChildren(
      h(
        "main.sign-in.card.stack",
        h("h1", logo()),
        notice("bad", error.message, button("Retry", start)),
      ),
    );
  }
}

if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;
addEventListener("hashchange", showPage);
addEventListener("sessionended", () => get("auth/providers").then(showSignIn));
addEventListener("visibilitychange", () => document.hidden || refresh());
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.closest("input, textarea, dialog")) return;
  event.preventDefault();
  app.querySelector("[type=search]")?.focus();
});
setInterval(renewSession, SESSION_RENEWAL_MS);
start();
