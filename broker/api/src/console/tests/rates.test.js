import assert from 'node:assert/strict';
import { test } from 'node:test';
import { seriesOf } from '../page/rates.js';
import { gapSince, lostFailuresNote, wasShutDown } from '../page/restarts.js';
import { percentileOf } from '../page/traffic.js';

const NOW_MS = 10_000_000;
const START_MS = NOW_MS - 300_000;

const running = (nodeId, fields) => ({
  nodeId,
  state: 'NODE_STATE_SERVING',
  incarnation: 1,
  uptimeMs: 60_000,
  ...fields,
});
const unreachable = (nodeId) => ({ nodeId, state: 'NODE_STATE_UNREACHABLE', incarnation: 0, uptimeMs: 0 });
const departure = (nodeId, ageMs, wasDrained) => ({ nodeId, incarnation: 1, atMs: NOW_MS - ageMs, wasDrained });

test.beforeEach((t) => t.mock.timers.enable({ apis: ['Date'], now: NOW_MS }));

test('the samples of a node that has just started are the latest ones', () => {
  const samples = (length) => ({ recentMessages: Array(length).fill({ received: 1 }) });
  const { values, latest } = seriesOf([samples(150), samples(10)], 'received');
  assert.deepEqual([values[0], values[139], values[149], latest], [30, 30, 60, 40]);
});

test('a percentile is interpolated within its bucket', () => {
  const intervals = [{ callsByDuration: [50, 20] }, { callsByDuration: [0, 20, 10] }];
  const percentiles = [50, 70, 99].map((percentile) => Math.round(percentileOf(percentile, intervals, [0.01, 0.1])));
  assert.deepEqual(percentiles, [10, 55, 100]);
  assert(Number.isNaN(percentileOf(50, [{ callsByDuration: [] }], [0.01])));
});

test('the first start of a node and an old restart leave no gap', () => {
  const nodes = [running(0), running(1, { incarnation: 2, uptimeMs: 400_000 })];
  assert.equal(gapSince({ nodes, runs: [] }, START_MS), undefined);
});

test('a restart leaves a gap, even if no node has seen the departure', () => {
  const gap = gapSince({ nodes: [running(0), running(1, { incarnation: 2 })], runs: [] }, START_MS);
  assert.equal(gap.untilMs, NOW_MS - 60_000);
  assert.match(gap.note, /Node 1 started at/);
});

test('a restart keeps its time when the same status is drawn again', (t) => {
  const cluster = { nodes: [running(0, { incarnation: 2 })], runs: [] };
  const first = gapSince(cluster, START_MS);
  t.mock.timers.tick(8000);
  assert.deepEqual(gapSince(cluster, START_MS), first);
});

test('a removed node has one mark, at the time when it was first missed', () => {
  const nodes = [
    running(0, { departures: [departure(2, 9000, false)] }),
    running(1, { departures: [departure(2, 8000, true)] }),
  ];
  const { untilMs, marks } = gapSince({ nodes, runs: [] }, START_MS);
  assert.equal(untilMs, NOW_MS - 9000);
  assert.match(marks.map(({ text }) => text).join(), /^Node 2 was shut down at [\d:]+$/);
});

test('a list of failures names the latest stop or restart of each node, however old', () => {
  assert.equal(lostFailuresNote({ nodes: [running(0)], runs: [] }), '');
  const nodes = [
    running(0, { departures: [departure(1, 7_300_000, true), departure(2, 9000, false)] }),
    running(1, { incarnation: 2, uptimeMs: 7_200_000 }),
  ];
  assert.match(lostFailuresNote({ nodes, runs: [] }), /stops\. Node 1 started 2 h ago\. Node 2 dropped out 9 s ago\.$/);
});

test('a node that does not respond leaves a gap until now, unless it has left', () => {
  const nodes = [running(0, { departures: [departure(1, 9000, true)] }), unreachable(1)];
  const left = { nodes, runs: [] };
  assert.deepEqual([gapSince(left, START_MS, [1]).untilMs, wasShutDown(left, 1)], [NOW_MS - 9000, true]);
  const hangsAfterRestart = { nodes, runs: [{ nodeId: 1, state: 'NODE_STATE_UNREACHABLE' }] };
  assert.deepEqual(
    [gapSince(hangsAfterRestart, START_MS).untilMs, wasShutDown(hangsAfterRestart, 1)],
    [Infinity, false],
  );
  assert.match(gapSince({ nodes: [running(0)], runs: [] }, START_MS, [0]).note, /Node 0 does not respond/);
});
