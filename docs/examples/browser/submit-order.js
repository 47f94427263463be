/**
 * Submits a form that the customer can edit and submit again, even in another tab. Changes the order's key when that is
 * safe. Needs post-once.js. See docs/guides/write-a-client.md.
 *
 * Store each order under its own ID, starting as `{ key: crypto.randomUUID(), sent: [] }`. Keep the order after the
 * payment, so that a late tab gets the replay. `sent` holds each form, so submit a card's token and not its number.
 *
 * You supply three synchronous functions in `shop`:
 *
 * - `save(order)` writes the order to a place that all tabs share, such as `localStorage`.
 * - `load()` reads the order from that place every time. A tab's own copy can have an old key, and pay twice. `load`
 *   must throw if the order is older than `retention`, 24 hours by default, because an expired key pays again.
 * - `hadNoEffect(error)` recognizes your API's refusals by their JSON body, as in `error.code === "card_declined"`. It
 *   must return false for an error that reports an effect, such as "already paid".
 *
 * Returns `response`, and the form that the response belongs to as `answered`. Show both to the customer, because
 * `answered` can be an earlier version of the form, or another tab's.
 */
async function submitOrder(url, token, operation, shop) {
  const { key, sent } = shop.load();
  let answered = structuredClone(operation);
  shop.save({ key, sent: [...sent, answered] });

  let response = await postOnce(url, token, answered, key);
  const isMarked = (...statuses) => statuses.includes(response.headers.get("Idempotency-Status"));

  // After a lost response, an edited form gets `mismatch`. The request that first used the key then has the result.
  // Another tab can add a form meanwhile, so each round reads the list again.
  for (let i = 0; isMarked("mismatch") && i < shop.load().sent.length; i++) {
    answered = shop.load().sent[i];
    response = await postOnce(url, token, answered, key);
  }

  const isStoredRefusal = isMarked("executed", "replayed") && response.status >= 400 && response.status < 500;
  const error = isStoredRefusal && (await response.clone().json().catch(() => null));
  const isFromApi = error && error.error?.code !== "response-not-stored"; // oncegate marks this problem `executed` too.

  const order = shop.load();
  if (order.key === key) {
    if (isFromApi && shop.hadNoEffect(error)) shop.save({ key: `r-${key}`, sent: [] });
  } else if (order.key.endsWith(`r-${key}`) && (order.sent.length > 0 || isMarked("mismatch"))) {
    // Another click has replaced the key and may have paid, so this response is out of date.
    return submitOrder(url, token, order.sent.at(-1) ?? operation, shop);
  }
  return { response, answered };
}
