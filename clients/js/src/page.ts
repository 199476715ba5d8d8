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
  // The page's own listeners of both events come first, because they may still send something.
  const last = (name: string, listener: () => void, once = false) => {
    globalThis.removeEventListener?.(name, listener);
    globalThis.addEventListener?.(name, listener, { once, signal: controller.signal });
  };
  const onHide = () => (document.hidden ? onLeave() : last('visibilitychange', onLeave, true));
  listen('visibilitychange', () => (document.hidden ? last('pagehide', onHide) : onWake()));
  last('pagehide', onHide);
  return () => controller.abort();
}
