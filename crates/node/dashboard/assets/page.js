// What a page is, and the query that its URL stands for.

/** @import { Content } from "./dom.js" */

/**
 * A page shows the view of the same name.
 * @template Data
 * @typedef {object} Page
 * @property {string} title
 * @property {string} summary One line below the title.
 * @property {string[]} [parameters] Those of the URL that are passed on to the view.
 * @property {(parameters: URLSearchParams) => URLSearchParams | null} [query] Replaces `parameters`; null fetches
 *   nothing.
 * @property {boolean} [isStatic] Whether it is fetched only when the user asks for it, and not polled.
 * @property {string} [parent] The entry of the navigation that it belongs to, if it has none of its own.
 * @property {(parameters: URLSearchParams, data: Data | null) => Content} [controls] Shown without data too.
 * @property {(data: Data, parameters: URLSearchParams) => Content} render
 */

/** @param {string} name @param {Page<any>} page @param {URLSearchParams} parameters */
export function apiUrl(name, page, parameters) {
  const passed = [...parameters].filter(([key]) => page.parameters?.includes(key));
  const query = page.query ? page.query(parameters) : new URLSearchParams(passed);
  return query && `api/${name}?${query}`;
}
