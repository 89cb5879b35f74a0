// Fetches the current page's view, and fetches it again as often as the node allows while the tab is visible.

/** @import { View } from "./views.js" */

const REFRESH_MIN_MS = 1000;
const RETRY_MS = 3000;
const TIMEOUT_MS = 20_000;

export class Poller {
  /** The last response. It outlives a lost connection, so that the page still shows what was known. */
  data = /** @type {View | null} */ (null);
  /** Why the last request failed. */
  error = /** @type {string | null} */ (null);
  /** Whether `data` does not belong to the current URL yet. */
  isLoading = false;
  isPaused = false;
  /** Whether the last request failed although it was valid. */
  isDisconnected = false;
  /** Whether the user may not see the view. */
  isDenied = false;
  /** Whether this is an admin port, and only `skein ui` has the view. */
  needsSkeinUi = false;

  #url = /** @type {string | null} */ (null);
  #isLive = false;
  #timer = 0;
  #request = new AbortController();
  #onUpdate;

  /** @param {() => void} onUpdate */
  constructor(onUpdate) {
    this.#onUpdate = onUpdate;
    document.addEventListener("visibilitychange", () => this.#schedule(0));
  }

  /**
   * Switches to a query. Unless it keeps the data, that fetches even the current query again.
   * @param {string | null} url Null for a page that has nothing to fetch.
   * @param {{ isLive: boolean, keepsData: boolean, delayMs: number }} options
   */
  watch(url, { isLive, keepsData, delayMs }) {
    if (url === this.#url && keepsData) return;
    this.#url = url;
    this.#isLive = isLive;
    this.isLoading = url !== null;
    if (!keepsData || url === null) {
      this.data = this.error = null;
      this.isDisconnected = this.isDenied = this.needsSkeinUi = false;
    }
    this.#schedule(delayMs);
  }

  togglePause() {
    this.isPaused = !this.isPaused;
    this.#schedule(0);
    this.#onUpdate();
  }

  /** @param {number} delayMs */
  #schedule(delayMs) {
    clearTimeout(this.#timer);
    this.#request.abort();
    const url = this.#url;
    const refreshes = !this.isPaused && !document.hidden && (this.#isLive || this.isDisconnected);
    if (url !== null && (this.isLoading || refreshes)) this.#timer = setTimeout(() => this.#poll(url), delayMs);
  }

  /** @param {string} url */
  async #poll(url) {
    const { signal } = (this.#request = new AbortController());
    const { status, body } = await get(url, signal);
    if (signal.aborted) return;
    this.isDisconnected = ![200, 400, 403, 404].includes(status);
    // The data of another query must not pass for an outdated response to this one.
    if (!this.isDisconnected || this.isLoading) this.data = status === 200 ? body : null;
    this.isLoading = false;
    this.isDenied = status === 403;
    this.needsSkeinUi = body.needs_skein_ui === true;
    // Each denied request is a line in the audit log.
    if (this.isDenied || this.needsSkeinUi) this.#isLive = false;
    this.error = status === 200 || this.needsSkeinUi ? null : String(body.error);
    this.#schedule(status === 200 ? Math.max(body.origin.refresh_ms, REFRESH_MIN_MS) : RETRY_MS);
    this.#onUpdate();
  }
}

/** The status is 0 if no JSON arrived. @param {string} url @param {AbortSignal} signal */
async function get(url, signal) {
  try {
    const response = await fetch(url, { signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]) });
    return { status: response.status, body: await response.json() };
  } catch {
    return { status: 0, body: { error: `${location.host} is not responding` } };
  }
}
