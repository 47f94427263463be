// Calls the admin API. The token goes in a header and not in a cookie, so other sites cannot make
// requests with it.

const TOKEN_KEY = "oncegate-admin-token";
const ROLE_KEY = "oncegate-role";
const SHOW_RESPONSES_KEY = "oncegate-show-responses";
const TIMEOUT_MS = 15_000;
const PAGE_SIZE = 500;

export const storedToken = () => sessionStorage.getItem(TOKEN_KEY);
export const storeToken = (token) => sessionStorage.setItem(TOKEN_KEY, token);

/** Takes the response of `/overview`, and keeps what it allows. */
export function storePermissions({ role, show_responses }) {
  sessionStorage.setItem(ROLE_KEY, role);
  sessionStorage.setItem(SHOW_RESPONSES_KEY, show_responses);
}

/** This only decides what the page offers. The server refuses the read token's changes. */
export const isReadOnly = () => sessionStorage.getItem(ROLE_KEY) === "read";

export const mayShowResponses = () => sessionStorage.getItem(SHOW_RESPONSES_KEY) === "true";

export function forgetToken() {
  for (const key of [TOKEN_KEY, ROLE_KEY, SHOW_RESPONSES_KEY]) sessionStorage.removeItem(key);
}

/** A failed request. `status` is 0 if no response arrived. */
class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * Sends a GET, or a POST if `body` is given, and returns the JSON response. A 401 for the stored
 * token also fires `unauthorized` on the window. `signal` can abort the request.
 */
export async function request(path, { body, token = storedToken(), signal } = {}) {
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(`../${path}`, {
    method: body ? "POST" : "GET",
    headers: { Authorization: `Bearer ${token}`, "Content-Type": "application/json" },
    body: JSON.stringify(body),
    signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
  }).catch(() => {
    throw new ApiError(0, "oncegate did not respond. Check that it is running and reachable.");
  });

  const json = await response.json().catch(() => null);
  if (response.ok && json) return json;

  if (response.status === 401) {
    if (token === storedToken()) dispatchEvent(new Event("unauthorized"));
    throw new ApiError(401, "The admin token is incorrect.");
  }

  const message = json?.detail ?? `Unexpected response with status ${response.status}.`;
  // A store's own message has no full stop, and other sentences may follow it.
  throw new ApiError(response.status, message.replace(/\.?$/, "."));
}

/** Returns the record with this ID, or null if there is none. */
export async function findRecord(id, signal) {
  try {
    return await request(`records/${id}`, { signal });
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

/**
 * Yields pages of the records that match the query parameters in `filter`. The last page has no
 * `cursor`.
 */
export async function* recordPages(filter, signal) {
  const query = new URLSearchParams({ ...filter, limit: PAGE_SIZE });
  for (;;) {
    const page = await request(`records?${query}`, { signal });
    yield page;
    if (!page.cursor) return;
    query.set("cursor", page.cursor);
  }
}
