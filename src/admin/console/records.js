// The page "Records". It never refreshes by itself, so rows do not move while the operator selects
// them.
//
// Every row answers the text that is in the search box. Otherwise "select all" would give a verdict
// to records that the operator has not checked.

import { findRecord, isReadOnly } from "./api.js";
import { byId, countRecords, element, routeLabel, showNotice, untrusted } from "./dom.js";
import { listWarning, parseList, pastedList, quote } from "./list.js";
import { RECORD_PREFIX, displayName, showDetails } from "./record.js";
import { confirmResolution } from "./resolve.js";
import { MAX_PARTIAL_MATCHES, isRecordId, matchingPages, unreadableWarning } from "./search.js";
import { addRows, listedRecords, markRowsComplete, removeRows, selectedRecords } from "./table.js";

/** A search pauses after this many more rows. Partial matches do not count, as they have their own limit. */
const ROW_STEP = 1000;
const SEARCH_DELAY_MS = 200;

const NO_RECORD = "A refused request leaves no record, and a record may have been released or have expired.";
const RECORD_GONE = "The record is gone: it has expired or was released. A retry will execute.";
const WHAT_IS_SEARCHED = "Only references and IDs are searched. A route's “reference” setting chooses its references.";
const LOOK_UNDER_ALL = "Other records are under All.";
const UNLISTED_REPEATS = "The overview counts the repeats that this list leaves out.";
const ASK_FOR_VERDICTS = "Look each one up in your backend, then record the result.";
const PARTIAL_OMITTED =
  `Every exact match is listed, but only ${MAX_PARTIAL_MATCHES} of the records that contain the text. ` +
  "To find another, type more of its reference. “oncegate keys list --search” lists them all.";
const LIST_HINT =
  "A list matches whole references. To find a part or a request ID, remove the double quotes. " +
  "Put them around a reference that contains a comma.";

/** The views, by URL fragment. A scan reads the whole store, so it starts only when asked. */
const VIEWS = {
  "#unknown": {
    filter: { state: "unknown" },
    isScan: false,
    description: "These requests may or may not have been executed.",
    task: ASK_FOR_VERDICTS,
    empty: "There are no unknown outcomes.",
    noMatch: "No unknown record matches",
    noMatchHint: LOOK_UNDER_ALL,
  },
  "#errors": {
    filter: { state: "completed", status: "5xx" },
    isScan: true,
    description: "Retries of these requests get the stored 5xx, and they may or may not have had an effect.",
    task: ASK_FOR_VERDICTS,
    empty: "There are no stored server errors.",
    noMatch: "No stored server error matches",
    noMatchHint: LOOK_UNDER_ALL,
  },
  "#all": {
    filter: {},
    isScan: true,
    description: "Find out what happened to an order, and what the API answered.",
    empty: `There are no records. ${NO_RECORD}`,
    noMatch: "No record matches",
    noMatchHint: NO_RECORD,
  },
  "#duplicates": {
    filter: { state: "duplicate" },
    isScan: true,
    description:
      "Shadow mode has forwarded these repeats in the last seven days. " +
      "oncegate sees only statuses, so count each order in your backend before you refund it.",
    empty: `There are no duplicates. ${UNLISTED_REPEATS}`,
    noMatch: "No duplicate matches",
    noMatchHint: UNLISTED_REPEATS,
  },
};

const search = byId("search");

/** The key in `VIEWS` of the view that is shown, or null on another page. */
let viewHash = null;
/** The record that the details dialog was last opened for. */
let openedRecord;
let loading = new AbortController();

const view = () => VIEWS[viewHash];

/** Aborts the loads that are running, so that they cannot change the page any more. */
function stopLoading() {
  loading.abort();
  loading = new AbortController();
}

/** Stops any load, and removes what it has found. */
function discardSearch() {
  stopLoading();
  removeRows();
  byId("unreadable").textContent = "";
}

export const isRecordsPage = (hash) => hash in VIEWS || hash.startsWith(RECORD_PREFIX);

/**
 * Shows the view or the record that the URL fragment `hash` names. A record opens above the current
 * view, which keeps its rows, so Back needs no other scan.
 */
export function openRecords(hash) {
  const isView = hash in VIEWS;
  const nextView = isView ? hash : (viewHash ?? "#all");
  if (nextView !== viewHash) openView(nextView);

  byId("record-error").textContent = "";
  if (!isView) openRecord(hash);
}

function openView(hash) {
  clearVerdictResults();
  viewHash = hash;
  for (const link of byId("views").children) link.ariaCurrent = link.hash === hash;
  const { description, task } = view();
  byId("view-description").textContent = task && !isReadOnly() ? `${description} ${task}` : description;
  byId("start").textContent = view().isScan ? "Search" : "Refresh";

  if (isRecordId(search.value.trim())) search.value = "";
  resetSearch();

  // A verdict may have failed while another page was shown. The toolbar grows when the rows arrive,
  // so failures at the edge of the window would be pushed out of it.
  byId("failures").focus();
  byId("failures").scrollIntoView({ block: "center" });
}

async function openRecord(hash) {
  const id = hash.slice(RECORD_PREFIX.length).toLowerCase();
  if (!isRecordId(id)) {
    showNotice("record-error", "This link is incomplete. A record's ID has 64 hexadecimal digits.");
    return;
  }

  const name = knownName(id);
  let record;
  let failure = name ? RECORD_GONE : `No record has this ID. ${NO_RECORD}`;

  try {
    record = await findRecord(id);
  } catch (error) {
    failure = `Cannot read the record: ${error.message}`;
  }
  // The operator may have moved on during the read.
  if (location.hash !== hash || document.querySelector("dialog[open]")) return;

  if (record) {
    openedRecord = record;
    showDetails(record, listedRecord(id));
  } else {
    showNotice("record-error", element("strong", {}, untrusted(name ?? id)), `: ${failure}`);
  }
}

const listedRecord = (id) => listedRecords().find((record) => record.id === id);

/** Returns the name under which a row or a failure shows the record with this `id`, if one does. */
function knownName(id) {
  const listed = listedRecord(id);
  return listed ? displayName(listed) : byId("failures").querySelector(`a[href$="${id}"]`)?.textContent;
}

/**
 * Replaces a record in the address bar with the view, which fires no `hashchange`. Every other
 * action begins with this, so that no message about that record stays above its result.
 */
function leaveRecord() {
  if (location.hash !== viewHash) history.pushState(null, "", viewHash);
  byId("record-error").textContent = "";
}

/** Discards the rows and any running load. A view that needs no scan reloads after `delayMs`. */
function resetSearch(delayMs = 0) {
  if (!view().isScan) {
    load(delayMs);
    return;
  }

  discardSearch();
  showStatus({ placeholder: "Choose Search to read the store. A large one can take a minute." });
}

/** Stops any load, and empties the page. */
export function closeRecords() {
  clearVerdictResults();
  viewHash = null;
  discardSearch();
}

function clearVerdictResults() {
  // Results that arrived while another page was shown have not been seen yet.
  if (!viewHash) return;

  byId("resolved").textContent = "";
  byId("failures").replaceChildren();
}

/** Lists the records that match the search, after `delayMs` without another call. */
async function load(delayMs = 0) {
  discardSearch();
  const { signal } = loading;

  showStatus({ placeholder: "Loading…" });
  await new Promise((resolve) => setTimeout(resolve, delayMs));

  const query = search.value.trim();
  try {
    signal.throwIfAborted();
    await (isRecordId(query) ? loadById(query, signal) : loadMatches(query, signal));
  } catch (error) {
    if (!signal.aborted) showStatus({ error: `Cannot list the records: ${error.message}` });
  }
}

async function loadById(id, signal) {
  const record = await findRecord(id.toLowerCase(), signal);
  signal.throwIfAborted();

  const hint = "To search for it as a reference, put it in double quotes.";
  addRows(record ? [record] : []);
  showStatus({ noMatch: `No record has this ID. ${NO_RECORD} ${hint}` });
}

async function loadMatches(query, signal) {
  let scanned = 0;
  let unreadable = 0;
  const progress = () => (view().isScan ? `Read ${countRecords(scanned)}` : "");
  const showProgress = () => {
    if (!view().isScan) return;
    showStatus({ progress: progress(), placeholder: "Searching…", canStop: true });
  };

  // A list is expected to have a row for each of its values.
  const list = parseList(query);
  let pauseAt = ROW_STEP + (list?.size ?? 0);
  let warning = "";

  showProgress();
  for await (const page of matchingPages(view().filter, query, signal)) {
    signal.throwIfAborted();
    if (page.isOneValue) {
      search.value = quote(query);
      return loadMatches(search.value, signal);
    }

    addRows(page.records);
    scanned += page.scanned;
    unreadable += page.unreadable_references;
    showUnreadable(unreadable);
    if (page.omitsPartialMatches) warning = PARTIAL_OMITTED;

    const exactCount = listedRecords().filter((record) => !record.isPartial).length;
    if (page.cursor && exactCount >= pauseAt) {
      await askToContinue(progress(), signal);
      pauseAt = exactCount + ROW_STEP;
    }
    showProgress();
  }

  markRowsComplete();
  const records = listedRecords();
  showStatus({
    progress: progress() && `${progress()}. The search has finished.`,
    noMatch: noMatchText(query, list),
    warning: list && records.length ? listWarning(list, records) : warning || unnamedWarning(records),
  });
}

/** Returns the warning about those `records` that are duplicates without a reference, or "" for none. */
function unnamedWarning(records) {
  const unnamed = records.filter((record) => record.state === "duplicate" && !record.references && !record.problem);
  if (!unnamed.length) return "";

  const routes = [...new Set(unnamed.map((record) => routeLabel(record.route)))].join(", ");
  return (
    `Some rows of ${routes} name no order, because the route had no “reference”, or the requests lacked that field. ` +
    "Look for them by time or request ID, and set “reference” for later duplicates."
  );
}

/** Waits for the operator, because a browser cannot hold a row for every record of a large store. */
async function askToContinue(progress, signal) {
  const warning = "There may be more records. Choose Show more, or narrow the search.";
  showStatus({ progress, warning, canContinue: true });

  await new Promise((resolve) => byId("more").addEventListener("click", resolve, { once: true, signal }));
  search.focus();
  showStatus({ progress });
}

/** Scrolls only for the first count, because the operator may be selecting rows during a scan. */
function showUnreadable(count) {
  const warning = unreadableWarning(count, "a search can miss a match");
  if (byId("unreadable").textContent) byId("unreadable").textContent = warning;
  else showNotice("unreadable", warning);
}

function noMatchText(query, list) {
  if (!query) return view().empty;

  const { noMatch, noMatchHint } = view();
  const searched = list ? "this list" : `“${query}”`;
  const sentences = [`${noMatch} ${searched}.`, WHAT_IS_SEARCHED, noMatchHint];
  if (list) sentences.push(LIST_HINT);
  return sentences.join(" ");
}

/**
 * Sets the messages above the table. If it has no rows, `placeholder` appears until a search has
 * finished, and `noMatch` afterwards.
 */
function showStatus({ progress = "", placeholder = "", noMatch = "", warning = "", error = "", canStop, canContinue }) {
  byId("stop").hidden = !canStop;
  byId("more").hidden = !canContinue;
  byId("scanned").textContent = progress;

  if (listedRecords().length) byId("records-placeholder").textContent = "";
  else if (noMatch) showNotice("records-placeholder", noMatch);
  else byId("records-placeholder").textContent = placeholder;

  showNotice("records-warning", warning);
  showNotice("records-error", error);
}

/** A scan is too slow to repeat, so its rows stay, and show the result of the verdict. */
const keepsRows = () => view()?.isScan;

function askForVerdict(records, executed) {
  leaveRecord();
  confirmResolution(records, { executed, keepsRows });
}

byId("selected-executed").addEventListener("click", () => askForVerdict(selectedRecords(), true));
byId("selected-not-executed").addEventListener("click", () => askForVerdict(selectedRecords(), false));

byId("search-form").addEventListener("submit", (event) => {
  event.preventDefault();
  leaveRecord();
  clearVerdictResults();
  load();
});

// After a failed read, the address already names the record, so its link fires no `hashchange`.
byId("records-page").addEventListener("click", ({ target }) => {
  if (target.closest("a")?.hash === location.hash) openRecords(location.hash);
});

byId("details").addEventListener("cancel", leaveRecord);
byId("details").addEventListener("submit", (event) => {
  // The dialog is closed first, so that it cannot take the focus from the next one.
  event.preventDefault();
  byId("details").close();
  leaveRecord();

  const verdict = event.submitter.value;
  if (verdict) askForVerdict([openedRecord], verdict === "executed");
});

byId("stop").addEventListener("click", () => {
  stopLoading();
  search.focus();

  const warning = "The search was stopped, so there may be matches that it has not found.";
  showStatus({ progress: byId("scanned").textContent, warning });
});

search.addEventListener("input", () => {
  leaveRecord();
  resetSearch(SEARCH_DELAY_MS);
});

/**
 * Handles a paste or a drop. Its list replaces all of the text, because an earlier list was for
 * another verdict.
 */
function replaceWithList(event) {
  event.preventDefault();
  const transfer = event.clipboardData ?? event.dataTransfer;
  search.value = pastedList(transfer.getData("text"));

  // A change by a script fires no `input` event.
  leaveRecord();
  resetSearch();
}

search.addEventListener("paste", replaceWithList);
search.addEventListener("drop", replaceWithList);

// The slash key moves the focus to the search field.
addEventListener("keydown", (event) => {
  if (event.key !== "/" || byId("records-page").hidden) return;
  if (event.target.closest("dialog, #search")) return;

  event.preventDefault();
  search.focus();
  search.select();
});

// Only an empty list is loaded again. Otherwise the operator would lose their place, and also the
// rows that failed if the admin API is still unreachable.
addEventListener("resolved", async () => {
  if (!viewHash || view().isScan || listedRecords().length) return;

  await load();
  // In a low window, the message about the empty list has scrolled the failures out of sight.
  byId("failures").scrollIntoView({ block: "nearest" });
});

// The toolbar wraps, so only a measurement tells the style sheet how much of the window it covers.
new ResizeObserver(([{ target }]) => {
  document.documentElement.style.setProperty("--toolbar-height", `${target.offsetHeight}px`);
}).observe(byId("search-form"));
