// What the user may open. An admin port serves this file as it is, and `skein ui` replaces it.

/**
 * The pages that the menu leaves out, and the shortest prefix of keys that may be listed.
 * @type {{ denied_pages: string[], keys_root: string }}
 */
export const access = { denied_pages: [], keys_root: "" };
