// The console's entry point. It handles sign-in, navigation and polling.

import { forgetToken, isReadOnly, request, storePermissions, storeToken, storedToken } from "./api.js";
import { byId, showNotice } from "./dom.js";
import { POLL_SECONDS, refreshOverview } from "./overview.js";
import { closeRecords, isRecordsPage, openRecords } from "./records.js";
import "./repeats.js";
import { storeRoutes } from "./routes.js";

const PRINTABLE_ASCII = /^[!-~]+$/;

let pollTimer;

const currentLink = (menuId) => byId(menuId).querySelector("[aria-current=true]");

/** Returns the name of the page to show, or null if the operator has not signed in. */
function currentPage() {
  if (!storedToken()) return null;
  return isRecordsPage(location.hash) ? "records" : "overview";
}

function showPage() {
  // The read-only role looks up orders, and cannot resolve unknown outcomes.
  byId("records-link").hash = isReadOnly() ? "#all" : "#unknown";
  if (isReadOnly() && !location.hash) history.replaceState(null, "", "#all");

  const page = currentPage();

  byId("sign-in").hidden = Boolean(page);
  byId("nav").hidden = !page;
  byId("read-only").hidden = !isReadOnly();
  byId("overview-page").hidden = page !== "overview";
  byId("records-page").hidden = page !== "records";

  for (const link of byId("nav").querySelectorAll("a")) {
    link.ariaCurrent = link.dataset.page === page;
  }
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();

  // The browser would move the focus from a hidden element to the body.
  if (!page) byId("token").focus();
  else if (document.activeElement.closest("[hidden]")) currentLink("nav").focus();

  if (page === "records") openRecords(location.hash);
  else closeRecords();
  document.title = `${pageTitle(page)} · oncegate`;
}

function pageTitle(page) {
  if (page === "records") return `Records: ${currentLink("views").textContent}`;
  return page ? "Overview" : "Sign in";
}

async function poll() {
  if (!storedToken()) return;
  await refreshOverview();

  // Signing in again can start a second poll while one is pending.
  clearTimeout(pollTimer);
  pollTimer = setTimeout(poll, POLL_SECONDS * 1000);
}

byId("sign-in").addEventListener("submit", async (event) => {
  event.preventDefault();
  const token = byId("token").value.trim();
  byId("sign-in-error").textContent = "";

  try {
    if (!PRINTABLE_ASCII.test(token)) {
      throw new Error("An admin token consists of ASCII characters without spaces.");
    }
    const overview = await request("overview", { token });
    storePermissions(overview);
    storeRoutes(overview);
    storeToken(token);
  } catch (error) {
    byId("token").select();
    showNotice("sign-in-error", error.message);
    return;
  }

  event.target.reset();
  showPage();
  poll();
});

byId("sign-out").addEventListener("click", () => {
  forgetToken();
  // Reloading removes all record data from the page.
  location.reload();
});

addEventListener("unauthorized", () => {
  forgetToken();
  showPage();
  showNotice("sign-in-error", "The admin token is no longer valid. Sign in again.");
});
addEventListener("hashchange", showPage);
addEventListener("resolved", refreshOverview);

showPage();
poll();
