/**
 * Sends `operation` as JSON, and retries it with the same key. See docs/guides/write-a-client.md.
 *
 * Make the key once for each order, and save it. With a new key for each call, a double click pays twice.
 *
 * Returns the final response. Throws if the outcome stays unknown, or if all attempts fail. The operation may then have
 * run, even if a later call is refused. Do not use this function if your API answers a success with a redirect.
 */
async function postOnce(url, token, operation, key) {
  if (!key) throw new TypeError("postOnce needs the operation's key");
  const body = JSON.stringify(operation); // Serialize once, so that every attempt sends the same bytes.
  const attempts = 8; // Use 1 until oncegate enforces this route: in shadow mode, each attempt can pay.
  let mayHaveExecuted = false;
  for (let attempt = 0; attempt < attempts; attempt++) {
    const response = await fetch(url, {
      method: "POST",
      headers: {
        "Accept": "application/json", // Otherwise Rails and Laravel answer some errors with a redirect.
        "Authorization": `Bearer ${token}`,
        "Content-Type": "application/json",
        "Idempotency-Key": key,
      },
      body,
      redirect: "error", // Otherwise the 200 of a login page would count as a success.
      signal: AbortSignal.timeout(30_000),
    }).catch(() => null); // The key makes it safe to retry after a network error or timeout.

    const status = response?.headers.get("Idempotency-Status");
    if (!response || (!status && response.status >= 500) || ["in-progress", "unknown"].includes(status)) {
      mayHaveExecuted = true;
    } else if (status === "released" && response.status !== 503) {
      // The API may have refused after it charged, and each retry would then charge again.
      if (mayHaveExecuted) break;
      return response;
    } else {
      // A refusal, which can also come from a load balancer, says nothing about an earlier attempt.
      const refused = status ? ["not-executed", "released"].includes(status) : !response.ok;
      const retryable = refused && (mayHaveExecuted || [408, 429, 502, 503].includes(response.status));
      if (!retryable) return response;
    }

    const delaySeconds = Math.max(Math.min(2 ** attempt, 30), Number(response?.headers.get("Retry-After")) || 0);
    await new Promise((resolve) => setTimeout(resolve, delaySeconds * 1000 * (1 + Math.random() / 2)));
  }
  throw new Error(`${mayHaveExecuted ? "outcome unknown" : "no final response"}; retry later with key ${key}`);
}
