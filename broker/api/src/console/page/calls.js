// @ts-check
// Calls this node's API with JSON. Each call has a deadline, and its error says whether the call
// may have taken effect.

/** @import { Methods } from './proto.js' */

/**
 * A request may leave out any field.
 * @template T
 * @typedef {T extends object ? { [Key in keyof T]?: Sparse<T[Key]> } : T} Sparse
 */

/** The node gives up on a read before the page does, so that its error can name the cause. */
const READ_TIMEOUT_S = 6;
const READ_DEADLINE_MS = 8000;
/** A node spends at most 60 seconds on a call. */
const CHANGE_DEADLINE_MS = 65_000;
/** A read that takes longer than this counts as slow. */
const SLOW_READ_MS = 700;
/** After these errors, a change may or may not have happened. */
const UNCERTAIN_CODES = ['NoResponse', 'DeadlineExceeded', 'Unavailable', 'Internal', 'Unknown'];

export class CallError extends Error {
  /** Whether the call would change something, and may have done so. */
  mayHaveEffect = false;

  /**
   * @param {string} code The name of a gRPC code, such as `NotFound`, or else `NoResponse`.
   * @param {string} message
   */
  constructor(code, message) {
    super(message);
    this.code = code;
  }
}

/** A change has failed after the user has left its view. `cause` is the error of its call. */
export class LateError extends Error {}

/** Aborted when another view is shown. That also ends the reads of the old view. */
export let shown = new AbortController();

export function leaveView() {
  shown.abort();
  shown = new AbortController();
}

let slowReads = 0;
/** @type {(isWaiting: boolean) => void} */
let reportSlowReads = () => {};

/** @param {typeof reportSlowReads} listener Learns whether the page waits for a slow read. */
export function onSlowReads(listener) {
  reportSlowReads = listener;
}

/** The operator's token. It stays in this tab. */
export const token = () => sessionStorage.getItem('token');

/** @param {string | undefined} value */
export function saveToken(value) {
  if (value) sessionStorage.setItem('token', value);
  else sessionStorage.removeItem('token');
}

/**
 * @template {keyof Methods} Method
 * @param {Method} method
 * @param {Sparse<Methods[Method]['request']>} [request]
 * @returns {Promise<Methods[Method]['response']>}
 */
export async function call(method, request) {
  const path = `call/posthorn.v1.${method}`;
  const body = JSON.stringify(request ?? {});
  if (/\/(Get|List|Read|Count)/.test(method)) return read(path, body);
  const { signal } = shown;
  const options = { body, deadlineMs: CHANGE_DEADLINE_MS };
  if (request && 'dryRun' in request && request.dryRun) return send(path, { ...options, signal }, parseBody);

  // A change outlasts its view, because an aborted one could stop halfway without any message.
  const response = await send(path, { ...options, signal: new AbortController().signal }, parseBody).catch((error) => {
    error.mayHaveEffect = UNCERTAIN_CODES.includes(error.code);
    throw signal.aborted ? new LateError('your change on an earlier page was not confirmed', { cause: error }) : error;
  });
  signal.throwIfAborted();
  return response;
}

/**
 * Returns the JSON of a request that changes nothing. Without a body, the request is a GET.
 * @param {string} path
 * @param {string} [body]
 */
export async function read(path, body) {
  const headers = { 'grpc-timeout': `${READ_TIMEOUT_S}S` };
  let isSlow = false;
  const timer = setTimeout(() => {
    isSlow = true;
    slowReads++;
    reportSlowReads(true);
  }, SLOW_READ_MS);
  try {
    return await send(path, { body, headers, deadlineMs: READ_DEADLINE_MS, signal: shown.signal }, parseBody);
  } finally {
    clearTimeout(timer);
    if (isSlow) reportSlowReads(--slowReads > 0);
  }
}

/**
 * Reads the first pages of a list.
 * @template {{ nextPageToken: string }} Page
 * @param {number} pagesMax
 * @param {(pageToken: string) => Promise<Page>} readPage
 */
export async function readPages(pagesMax, readPage) {
  let page = await readPage('');
  const pages = [page];
  while (page.nextPageToken && pages.length < pagesMax) {
    page = await readPage(page.nextPageToken);
    pages.push(page);
  }
  return pages;
}

/**
 * Calls `each` with every response of a stream. Only the start of the stream has a deadline.
 * @template {keyof Methods} Method
 * @param {Method} method
 * @param {Sparse<Methods[Method]['request']>} request
 * @param {(response: Methods[Method]['response']) => void} each
 * @param {AbortSignal} signal
 */
export async function stream(method, request, each, signal) {
  const options = { body: JSON.stringify(request), deadlineMs: READ_DEADLINE_MS, signal };
  const body = await send(`call/posthorn.v1.${method}`, options, async (response) => response.body);
  const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  while (reader) {
    const part = await reader.read().catch(() => Promise.reject(noResponse()));
    if (part.done) return;
    const lines = (rest + part.value).split('\n');
    rest = lines.pop() ?? '';
    for (const line of lines.map((json) => JSON.parse(json))) {
      if (line.error && line.code) throw new CallError(line.code, line.error);
      each(line);
    }
  }
}

/**
 * Empty unless the error is that of a call.
 * @param {unknown} error
 */
export const codeOf = (error) => (error instanceof CallError ? error.code : '');

/**
 * For `catch`: continues with `instead` if the operator lacks a permission.
 * @type {<T>(instead: T) => (error: unknown) => T}
 */
export const ifDenied = (instead) => (error) => {
  if (codeOf(error) !== 'PermissionDenied') throw error;
  return instead;
};

const noResponse = () => new CallError('NoResponse', 'this node does not respond');

/** @param {Response} response */
const parseBody = (response) => response.json();

/**
 * Sends a request with the operator's token. The deadline also applies to `receive`.
 * @template T
 * @param {string} path
 * @param {{ body?: string, headers?: object, deadlineMs: number, signal: AbortSignal }} options
 * @param {(response: Response) => Promise<T>} receive
 * @returns {Promise<T>}
 */
async function send(path, { body, headers, deadlineMs, signal }, receive) {
  const deadline = new AbortController();
  const timer = setTimeout(() => deadline.abort(), deadlineMs);
  const authorization = token() ? { authorization: `Bearer ${token()}` } : undefined;
  try {
    const response = await fetch(path, {
      method: body === undefined ? 'GET' : 'POST',
      headers: { 'content-type': 'application/json', ...authorization, ...headers },
      body,
      signal: AbortSignal.any([signal, deadline.signal]),
    });
    if (response.ok) return await receive(response);
    const error = await errorOf(response);
    // Of several calls at the same time, only the first asks for a token.
    if (error.code === 'Unauthenticated' && !signal.aborted) dispatchEvent(new Event('unauthenticated'));
    throw error;
  } catch (error) {
    throw error instanceof CallError || signal.aborted ? error : noResponse();
  } finally {
    clearTimeout(timer);
  }
}

/**
 * A response without JSON comes from the node's listener, or from a proxy.
 * @param {Response} response
 */
async function errorOf(response) {
  const other = { code: 'Unknown', error: `the request failed with status ${response.status}` };
  const { code, error } = { ...other, ...(await response.json().catch(() => undefined)) };
  return new CallError(code, code === 'PermissionDenied' && token() ? `your token is valid, but ${error}` : error);
}
