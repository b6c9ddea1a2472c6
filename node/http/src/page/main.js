// Navigation. The fragment of the URL names the view and its parameters, such as
// `#stream?name=orders&from=17`, so each view can be bookmarked and shared.

/// How long the filter waits for further keystrokes.
const TYPING_MS = 200;

/// Other names of views, which bookmarks may have.
const ALIASES = new Map([["streams", "topics"], ["cursors", "groups"], ["topic", "stream"]]);

/// Aborts the requests and listeners of the current view.
let closing = new AbortController();

function route() {
  const [, kind, query] = /^#?([^?]*)\??(.*)$/.exec(location.hash);
  return { kind: ALIASES.get(kind) ?? kind, parameters: new URLSearchParams(query) };
}

/// Opens a view, and returns it with the name of its tab. A view has the id of its `section`, and a
/// function `refresh` that runs every `everyMs`.
function openView({ kind, parameters }, signal) {
  const [name, topic] = [parameters.get("name"), parameters.get("topic")];
  if (kind === "stream" && name) return ["topics", new Reader(name, parameters, signal)];
  if (kind === "group" && name && topic) return ["groups", new GroupView(name, topic, signal)];
  if (kind === "log") return ["log", new Reader(null, parameters, signal)];
  if (Object.hasOwn(LISTS, kind)) return [kind === "elections" ? "locks" : kind, openList(kind, parameters, signal)];
  return ["overview", openOverview(signal)];
}

/// Shows why a view could not be refreshed, or removes that notice if `error` is null.
function showProblem(section, error) {
  const isMissing = error?.status === 403 || error?.status === 404;
  const isReported = error?.isSilence && !byId("contact").hidden;
  setNotice(byId("problem"), error && !isReported ? `Cannot read the data: ${error.message}.` : "");
  section.classList.toggle("missing", isMissing);
  section.classList.toggle("old", Boolean(error));
}

function navigate() {
  closing.abort();
  closing = new AbortController();
  const { signal } = closing;
  const [tab, view] = openView(route(), signal);
  const section = byId(view.section);
  for (const other of document.querySelectorAll(".view")) other.hidden = other !== section;
  for (const link of document.querySelectorAll("[data-tab]")) {
    setAttribute(link, "aria-current", link.dataset.tab === tab && "page");
  }
  showProblem(section, null);
  repeat(view.everyMs, signal, async () => {
    // A hidden page asks only for the status, which its title shows.
    if (document.hidden) return;
    const error = await view.refresh().then(() => null, (thrown) => thrown);
    if (!signal.aborted) showProblem(section, error);
  });
}

let typing;
byId("prefix").addEventListener("input", () => {
  const { kind } = route();
  clearTimeout(typing);
  typing = setTimeout(() => {
    if (route().kind === kind) location.replace(withQuery(`#${kind}`, { prefix: byId("prefix").value }));
  }, TYPING_MS);
});
for (const form of document.forms) form.addEventListener("submit", (event) => event.preventDefault());
addEventListener("hashchange", () => {
  scrollTo(0, 0);
  navigate();
});

repeat(STATUS_EVERY_MS, null, askForStatus);
setInterval(showAge, 1000);
navigate();
