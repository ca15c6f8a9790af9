// Keeps the page's state in the fragment of its address, so that Back, a reload and a shared link restore it.

/* exported readAddress, writeAddress */

/**
 * Adds a history entry for a state, or replaces the current one.
 * @param {object} state
 * @param {boolean} replaces
 */
function writeAddress(state, replaces) {
  const fragment = `#${encodeURIComponent(JSON.stringify(state))}`;
  if (new URL(fragment, location.href).href === location.href) return;
  history[replaces ? "replaceState" : "pushState"](null, "", fragment);
}

/**
 * Returns the state in the address, or null if it is damaged or `isValid` rejects it.
 * @param {(state: unknown) => boolean} isValid
 */
function readAddress(isValid) {
  try {
    const state = JSON.parse(decodeURIComponent(location.hash.slice(1)));
    return isValid(state) ? state : null;
  } catch {
    return null;
  }
}
