import assert from 'node:assert/strict';
import { test } from 'node:test';
import { call, ifDenied, leaveView, onSlowReads, stream } from '../page/calls.js';
import { describeError } from '../page/problems.js';

/** Like `fetch` at a node that hangs. */
const hang = (_, { signal }) =>
  new Promise((_, reject) => signal.addEventListener('abort', () => reject(signal.reason)));

const failWith = (code, error) => async () => Response.json({ code, error }, { status: 400 });

test('a read of a node that hangs ends within ten seconds', async (t) => {
  t.mock.timers.enable({ apis: ['setTimeout'] });
  t.mock.method(globalThis, 'fetch', hang);
  const reading = call('AdminService/GetCluster');
  t.mock.timers.tick(10_000);
  await assert.rejects(reading, { code: 'NoResponse', mayHaveEffect: false });
});

test('a change outlasts the longest call of a node, and may then have had its effect', async (t) => {
  t.mock.timers.enable({ apis: ['setTimeout'] });
  const { mock } = t.mock.method(globalThis, 'fetch', hang);
  const changing = call('BanService/BlockClients');
  t.mock.timers.tick(60_000);
  assert(!mock.calls[0].arguments[1].signal.aborted);
  t.mock.timers.tick(10_000);
  assert.equal(await changing.catch(describeError), 'This node does not respond. Your request may have taken effect.');
});

test('slow reads are reported until the last has ended', async (t) => {
  t.mock.timers.enable({ apis: ['setTimeout'] });
  const responses = [Promise.withResolvers(), Promise.withResolvers()];
  const waiting = [...responses];
  t.mock.method(globalThis, 'fetch', () => waiting.shift().promise);
  const reports = [];
  onSlowReads((isWaiting) => reports.push(isWaiting));
  const reads = responses.map(() => call('AdminService/GetCluster'));
  assert.deepEqual(reports, []);
  t.mock.timers.tick(1000);
  for (const [place, { resolve }] of responses.entries()) {
    assert.equal(reports.at(-1), true);
    resolve(Response.json({}));
    await reads[place];
  }
  assert.equal(reports.at(-1), false);
});

test('a change outlasts its view, and only its failure is still reported', async (t) => {
  const { mock } = t.mock.method(globalThis, 'fetch', async () => Response.json({}));
  const succeeding = call('DeploymentService/RemoveStage');
  mock.mockImplementation(failWith('Unavailable', 'no leader'));
  const failing = call('DeploymentService/RemoveStage').catch(describeError);
  leaveView();
  await assert.rejects(succeeding, { name: 'AbortError' });
  assert(mock.calls.every((own) => !own.arguments[1].signal.aborted));
  assert.match(await failing, /earlier page was not confirmed\. No leader\. Your request may have taken effect\.$/);
});

test('a rejected change and a dry run have had no effect', async (t) => {
  t.mock.method(globalThis, 'fetch', failWith('InvalidArgument', 'invalid'));
  await assert.rejects(call('DeploymentService/Deploy'), { mayHaveEffect: false });
  t.mock.method(globalThis, 'fetch', failWith('DeadlineExceeded', 'late'));
  await assert.rejects(call('DeploymentService/Deploy', { dryRun: true }), { mayHaveEffect: false });
  await assert.rejects(call('DeploymentService/Deploy'), { mayHaveEffect: true });
});

test('a response that is cut off counts as lost', async (t) => {
  t.mock.method(globalThis, 'fetch', async () => new Response('{"reached":'));
  await assert.rejects(call('GroupService/Publish'), { code: 'NoResponse', mayHaveEffect: true });
});

test('only a missing permission is replaced by a default', async (t) => {
  t.mock.method(globalThis, 'fetch', failWith('PermissionDenied', 'denied'));
  assert.equal(await call('BanService/ListBans').catch(ifDenied('default')), 'default');
  t.mock.method(globalThis, 'fetch', async () => new Response('Bad Gateway', { status: 502 }));
  await assert.rejects(call('BanService/ListBans').catch(ifDenied('default')), /status 502/);
});

test('a stream joins the parts of a line, and ends with its error', async (t) => {
  const parts = ['{"bytes":1}\n{"by', 'tes":2}\n{"code":"NotFound","error":"gone"}\n'];
  const body = ReadableStream.from(parts).pipeThrough(new TextEncoderStream());
  t.mock.method(globalThis, 'fetch', async () => new Response(body));
  const events = [];
  const streaming = stream('AdminService/Tail', {}, (event) => events.push(event), new AbortController().signal);
  await assert.rejects(streaming, { code: 'NotFound', message: 'gone' });
  assert.deepEqual(events, [{ bytes: 1 }, { bytes: 2 }]);
});

test('an error names a field as the form does', () => {
  assert.equal(describeError(new Error('connection_id: is too short')), 'Connection ID: is too short.');
  assert.equal(describeError(new Error('source_ip: is invalid')), 'Address: is invalid.');
  assert.equal(describeError(new Error('audience.user_id: is empty')), 'User: is empty.');
  assert.equal(describeError(new Error('close_code: is invalid')), 'Close code: is invalid.');
});
