// Remembers when the cluster was last disturbed, so that a test can ask for the cause of a loss.

/** Nodes give a silent peer up after this time. */
const STALL_MS = 500;

/** A stall of the machine counts as a fault, too. */
export function recordFaults(t) {
  let inProgress = 0;
  let endedAt = -Infinity;
  let tickedAt = performance.now();
  function tick() {
    const now = performance.now();
    if (now - tickedAt > STALL_MS) endedAt = now;
    tickedAt = now;
  }
  const timer = setInterval(tick, 50);
  t.after(() => clearInterval(timer));
  return {
    /** `fault` returns once its node has recovered. */
    async during(fault) {
      inProgress++;
      await fault();
      inProgress--;
      endedAt = performance.now();
    },
    anySince(time) {
      tick();
      return inProgress > 0 || endedAt >= time;
    },
  };
}
