// @ts-check
// A node keeps its counts and failures in memory, so they end with its process. This finds the part
// of a chart or a list that lacks them, and the departures and restarts that explain it.

import { timeOf } from './charts.js';
import { ago } from './dom.js';

/** @import { Mark } from './charts.js' */
/** @import { Cluster, Departure } from './proto.js' */

/**
 * @typedef {object} Gap
 * @property {number} untilMs Values before this time may be too low.
 * @property {Mark[]} marks
 * @property {string} note For the user.
 */

/** A rolling upgrade of a large cluster has too many events for a note. */
const EVENTS_NAMED_MAX = 6;

/** @type {WeakMap<Cluster, number>} When each status was first used. A page draws it again later. */
const statusTimesMs = new WeakMap();

/**
 * Merges the departures that the nodes have seen. The oldest is first.
 * @param {Cluster} cluster
 */
export function departuresOf({ nodes }) {
  /** @type {Map<string, Departure>} */
  const departures = new Map();
  for (const seen of nodes.flatMap((node) => node.departures ?? []).sort((one, other) => one.atMs - other.atMs)) {
    const key = `${seen.nodeId} ${seen.incarnation}`;
    const first = departures.get(key) ?? seen;
    departures.set(key, { ...first, wasDrained: first.wasDrained || seen.wasDrained });
  }
  return [...departures.values()];
}

/**
 * The departures and restarts of nodes. The oldest is first.
 * @param {Cluster} cluster
 */
function eventsOf(cluster) {
  const statusMs = statusTimesMs.get(cluster) ?? Date.now();
  statusTimesMs.set(cluster, statusMs);
  // The first process of a node has no earlier counts to lose.
  const restarted = cluster.nodes.filter(({ uptimeMs, incarnation }) => uptimeMs > 0 && incarnation !== 1);
  return [
    ...departuresOf(cluster).map(({ nodeId, atMs, wasDrained }) => ({
      nodeId,
      atMs,
      what: wasDrained ? 'was shut down' : 'dropped out',
    })),
    ...restarted.map(({ nodeId, uptimeMs }) => ({ nodeId, atMs: statusMs - uptimeMs, what: 'started' })),
  ].sort((one, other) => one.atMs - other.atMs);
}

/**
 * Undefined if the counts since `startMs` are complete.
 * @param {Cluster} cluster
 * @param {number} startMs
 * @param {number[]} [missingNodeIds] The nodes that have not sent their counts.
 * @returns {Gap | undefined}
 */
export function gapSince(cluster, startMs, missingNodeIds = []) {
  const events = eventsOf(cluster).filter(({ atMs }) => atMs > startMs);
  const departures = departuresOf(cluster);

  // A node that has left has no new traffic, but one that only does not respond may have some.
  const unreachable = cluster.nodes
    .filter(({ state }) => state === 'NODE_STATE_UNREACHABLE')
    .map(({ nodeId }) => nodeId);
  const hasLeft = (/** @type {number} */ id) => !hasRun(cluster, id) && departures.some(({ nodeId }) => nodeId === id);
  const silent = [...new Set([...unreachable, ...missingNodeIds])].filter((id) => !hasLeft(id));
  if (!events.length && !silent.length) return undefined;

  const marks = events.map(({ nodeId, atMs, what }) => ({
    atMs,
    label: `node ${nodeId}`,
    text: `Node ${nodeId} ${what} at ${timeOf(atMs)}`,
    isNode: true,
  }));
  const lines = [
    'Values in the shaded period may be too low, because a node loses its counts when it stops',
    ...marks.slice(-EVENTS_NAMED_MAX).map(({ text }) => text),
    ...silent.map((id) => `Node ${id} does not respond, and is not counted`),
  ];
  return {
    untilMs: silent.length ? Infinity : Math.max(...events.map(({ atMs }) => atMs)),
    marks,
    note: `${lines.join('. ')}.`,
  };
}

/**
 * A note for a list of failures, with the latest event of each node. Empty if no node has stopped.
 * @param {Cluster} cluster
 */
export function lostFailuresNote(cluster) {
  const events = eventsOf(cluster);
  const latest = events.filter((event) => event === events.findLast(({ nodeId }) => nodeId === event.nodeId));
  if (!latest.length) return '';
  const lines = latest.slice(-EVENTS_NAMED_MAX).map(({ nodeId, atMs, what }) => `Node ${nodeId} ${what} ${ago(atMs)}.`);
  return `Earlier failures may be missing, because a node loses its failures when it stops. ${lines.join(' ')}`;
}

/**
 * Whether the node's latest process has left after a drain.
 * @type {(cluster: Cluster, id: number) => boolean}
 */
export const wasShutDown = (cluster, id) =>
  !hasRun(cluster, id) && departuresOf(cluster).findLast(({ nodeId }) => nodeId === id)?.wasDrained === true;

/** @type {(cluster: Cluster, id: number) => boolean} */
const hasRun = ({ runs }, id) => runs.some(({ nodeId, state }) => nodeId === id && state !== 'NODE_STATE_GONE');
