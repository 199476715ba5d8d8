// @ts-check
// Charts of a stage's traffic, with a mark for each deployment.

import { count, h, milliseconds, perSecond, svg } from './dom.js';

/** @typedef {Record<string, any>} Answer A message of the API, as JSON. */
/** @typedef {{ points: Answer[], startMs: number, endMs: number, intervalMs: number }} Period */

/**
 * @typedef {object} Chart
 * @property {string} title
 * @property {(value: number) => string} format
 * @property {{ kind: string, legend: string, valueOf: (point: Answer) => number }[]} lines A value of NaN leaves a gap.
 */

/** The shortest period that holds all traffic is shown, so that the first minutes of an API can be read. */
const PERIODS_MIN = [5, 15, 60];
const MINUTE_MS = 60_000;
/** Lines are drawn in a square of this size, which is then stretched. */
const SIZE = 1000;
/** Marks that are closer than this part of the width share a label. */
const LABEL_WIDTH = 0.07;
const NO_TRAFFIC = { connections: 0, messagesReceived: 0, messagesSent: 0, errors: 0, calls: 0, callsS: 0 };

/** @param {number} ms */
const timeOf = (ms) => new Date(ms).toTimeString().slice(0, 8);
/** @param {number} share */
const percent = (share) => `${(100 * share).toFixed(1)}%`;
/** @type {(period: Period, ms: number) => number} */
const placeOf = ({ startMs, endMs }, ms) => (ms - startMs) / (endMs - startMs);

/** @param {number} value Rounded up to 1, 2 or 5 times a power of ten. */
function roundedUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 5].find((factor) => factor * power >= value) ?? 10);
}

/**
 * Adds the intervals that the nodes omit.
 * @type {(recorded: Answer[], intervalMs: number) => Period}
 */
const periodOf = (recorded, intervalMs) => {
  const indexOf = (/** @type {number} */ ms) => Math.round(ms / intervalMs);
  const byIndex = new Map(recorded.map((point) => [indexOf(point.endMs), point]));
  const endMs = Math.max(Math.ceil(Date.now() / intervalMs) * intervalMs, recorded.at(-1)?.endMs ?? 0);
  const ageMs = endMs - (recorded[0]?.endMs ?? endMs);
  const startMs = endMs - MINUTE_MS * (PERIODS_MIN.find((minutes) => minutes * MINUTE_MS > ageMs) ?? Math.max(...PERIODS_MIN));
  // The interval that has just ended may not be recorded yet. It must not look like a drop to zero.
  const last = Math.max(indexOf(endMs) - 2, ...byIndex.keys());
  const points = [];
  for (let index = indexOf(startMs) + 1; index <= last; index++) points.push(byIndex.get(index) ?? { ...NO_TRAFFIC, endMs: index * intervalMs });
  return { points, startMs, endMs, intervalMs };
};

/** @type {(period: Period, connections: number) => Chart[]} */
const chartsOf = ({ points, intervalMs }, connections) => {
  const total = (/** @type {string} */ key) => points.reduce((sum, point) => sum + point[key], 0);
  /** @type {(kind: string, key: string, words: string) => Chart['lines'][0]} */
  const rate = (kind, key, words) => ({ kind, legend: `${count(total(key))} ${words}`, valueOf: (point) => 1000 * point[key] / intervalMs });
  const format = (/** @type {number} */ value) => `${perSecond(value)} per second`;
  const mean = total('calls') ? `${milliseconds(1000 * total('callsS') / total('calls'))} on average` : 'no calls';
  return [
    { title: 'Connections', format: count, lines: [{ kind: 'plain', legend: `${count(connections)} open`, valueOf: (point) => point.connections }] },
    { title: 'Messages', format, lines: [rate('received', 'messagesReceived', 'received'), rate('sent', 'messagesSent', 'sent')] },
    { title: 'Errors', format, lines: [rate('errors', 'errors', 'in total')] },
    { title: 'Integration latency', format: milliseconds, lines: [{ kind: 'plain', legend: mean, valueOf: (point) => 1000 * point.callsS / point.calls }] },
  ];
};

/** @type {(period: Period, values: number[], top: number) => string} */
const pathOf = (period, values, top) => values.map((value, place) => {
  if (Number.isNaN(value)) return '';
  const { endMs } = period.points[place];
  const x = (/** @type {number} */ ms) => Math.round(SIZE * placeOf(period, ms));
  const y = Math.round(SIZE * (1 - value / top));
  // A line begins with the start of its first interval, so that a single value is visible.
  const start = place === 0 || Number.isNaN(values[place - 1]) ? `M${x(endMs - period.intervalMs)},${y}` : '';
  return `${start}L${x(endMs)},${y}`;
}).join('');

/**
 * The changes are ordered from the newest to the oldest.
 * @type {(period: Period, changes: Answer[]) => Element[]}
 */
const marksOf = (period, changes) => {
  let labelled = Infinity;
  return changes.filter(({ atMs }) => atMs >= period.startMs).map(({ deployment, author, atMs, note }) => {
    const place = Math.min(placeOf(period, atMs), 1);
    const hasLabel = labelled - place >= LABEL_WIDTH;
    if (hasLabel) labelled = place;
    const x = percent(place);
    return svg('g', { class: 'mark' }, svg('title', {}, `Deployment ${deployment} by ${author} at ${timeOf(atMs)}${note && `: ${note}`}`),
      svg('line', { x1: x, x2: x, y1: -4, y2: '100%' }), svg('text', { x, y: -8 }, hasLabel ? `#${deployment}` : ''));
  });
};

/** @type {(chart: Chart, period: Period, changes: Answer[]) => HTMLElement} */
const draw = ({ title, format, lines }, period, changes) => {
  const { points, startMs, endMs, intervalMs } = period;
  const values = lines.map(({ valueOf }) => points.map(valueOf));
  const top = roundedUp(Math.max(1, ...values.flat().filter(Number.isFinite)));
  const tooltip = (/** @type {Answer} */ point, /** @type {number} */ place) => svg('rect',
    { x: percent(placeOf(period, point.endMs - intervalMs / 2)), width: percent(intervalMs / (endMs - startMs)), height: '100%' },
    svg('title', {}, `${timeOf(point.endMs)}: ${values.map((own) => (Number.isNaN(own[place]) ? 'no calls' : format(own[place]))).join(', ')}`));
  return h('figure', { class: 'card chart', 'aria-label': title },
    h('figcaption', { class: 'row between' }, h('b', {}, title), h('span', { class: 'row' }, lines.map(({ kind, legend }) => h('span', { class: `legend ${kind}` }, legend)))),
    h('div', { class: 'hint' }, format(top).replace(/\.0\b/, '')),
    svg('svg', { 'aria-hidden': 'true' },
      svg('svg', { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: 'none' }, ...lines.map(({ kind }, line) => svg('path', { class: kind, d: pathOf(period, values[line], top) }))),
      ...points.map(tooltip), ...marksOf(period, changes)),
    h('div', { class: 'row between hint' }, [startMs, (startMs + endMs) / 2, endMs].map((ms) => h('span', {}, timeOf(ms).slice(0, 5)))));
};

/**
 * Undefined if the stage has had no traffic.
 * @param {import('./overview.js').Stage} stage
 * @param {Answer} traffic Of the stage's API.
 */
export function trafficCharts({ name, isFromFile, served, deployed }, { stages, intervalS }) {
  const points = stages.find((/** @type {Answer} */ own) => own.name === name)?.points ?? [];
  if (!points.length && !served?.connections) return undefined;
  const period = periodOf(points, 1000 * intervalS);
  const changes = isFromFile ? [] : deployed?.history ?? [];
  return {
    minutes: (period.endMs - period.startMs) / MINUTE_MS,
    charts: h('div', { class: 'charts' }, chartsOf(period, served?.connections ?? 0).map((chart) => draw(chart, period, changes))),
  };
}
