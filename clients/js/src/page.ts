// Follows the life of a web page. Elsewhere, it does nothing.

/**
 * Calls `onWake` when the page is shown or thawed or its network returns, and `onLeave` when the user leaves it. Returns a
 * function that ends the calls.
 */
export function watchPage(onWake: () => void, onLeave: () => void): () => void {
  const controller = new AbortController();
  // The events of the document pass the window while they are captured.
  const listen = (name: string, listener: () => void) =>
    globalThis.addEventListener?.(name, listener, { capture: true, signal: controller.signal });
  for (const name of ['online', 'pageshow', 'resume']) listen(name, onWake);
  listen('visibilitychange', () => document.hidden || onWake());
  listen('pagehide', onLeave);
  return () => controller.abort();
}
