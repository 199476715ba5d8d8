// @ts-check
// Replaces AWS's signature by a bearer token in a function's calls of Posthorn. It is loaded before the function.
//
// * The token is sent only over TLS, to a host and port in POSTHORN_ENDPOINTS, and at a path of the API.
// * It replaces only a signature in the headers. So it gives no access to a URL that the function merely fetches.
// * It is in no object that the function has passed, and in no printed error. So redirects and logs do not get it.
'use strict';

const https = require('node:https');
const { syncBuiltinESMExports } = require('node:module');
const { urlToHttpOptions } = require('node:url');
const { inspect } = require('node:util');
const { isMainThread } = require('node:worker_threads');

const API_PATH = /^(\/[^?#]*)?\/(@|%40)(connections|groups|users)\//;
const SIGNATURE = 'AWS4-HMAC-SHA256 ';
const SESSION_TOKEN = 'x-amz-security-token';

const { NODE_OPTIONS = '', POSTHORN_ENDPOINTS = '', POSTHORN_LAYER, POSTHORN_TOKEN = '' } = process.env;
// The function's workers and child processes load this file, too. If it gives them no settings, they run without the layer.
const isFunction = isMainThread && (POSTHORN_LAYER ? POSTHORN_LAYER === 'starting' : NODE_OPTIONS.includes('layer.cjs'));
const isActive = isFunction || (POSTHORN_ENDPOINTS !== '' && POSTHORN_TOKEN !== '');
const endpoints = new Set(isActive ? POSTHORN_ENDPOINTS.split(',').map(parseEndpoint) : []);
const bearer = isActive ? `Bearer ${parseToken(POSTHORN_TOKEN)}` : '';
let hasWarned = false;

/**
 * No error quotes a variable, because the token may be in the wrong one.
 * @param {string} rule
 * @returns {never}
 */
function fail(rule) {
  console.error(`posthorn layer: ${rule}`);
  process.exit(1);
}

/** @param {string} text */
function parseEndpoint(text) {
  const [, host, port = '443'] = /^https:\/\/([\w.-]+|\[[\da-f:]+\])(?::(\d{1,5}))?\/?$/i.exec(text.trim()) ?? [];
  if (!host || !(Number(port) >= 1 && Number(port) <= 65535)) {
    fail('POSTHORN_ENDPOINTS must list URLs of the form https://HOST or https://HOST:PORT, separated by commas');
  }
  return endpointOf(host, port);
}

/** @param {string} text */
function parseToken(text) {
  return /^[!-~]+$/.test(text.trim()) ? text.trim() : fail('POSTHORN_TOKEN must be the token of a principal, without spaces');
}

/**
 * @param {string} host
 * @param {string | number} port
 */
function endpointOf(host, port) {
  return `${host.toLowerCase().replace(/^\[(.*)\]$/, '$1')}:${Number(port)}`;
}

/**
 * Whether a request over TLS gets the token.
 * @param {string} endpoint
 * @param {string} path
 * @param {unknown} authorization
 */
function getsToken(endpoint, path, authorization) {
  if (!String(authorization).startsWith(SIGNATURE) || !API_PATH.test(path)) return false;
  if (endpoints.has(endpoint)) return true;
  if (!hasWarned && !/\.amazonaws\.com(\.cn)?:443$/.test(endpoint)) {
    hasWarned = true;
    console.error(`posthorn layer: a call keeps its signature, because POSTHORN_ENDPOINTS lacks ${JSON.stringify(endpoint)}`);
  }
  return false;
}

/**
 * The options with the token, or undefined if the request does not get it.
 * @param {https.RequestOptions} options
 */
function withToken(options) {
  const agent = /** @type {{ defaultPort?: number } | undefined} */ (options.agent);
  const port = options.port || options.defaultPort || agent?.defaultPort || 443;
  const endpoint = endpointOf(String(options.hostname || options.host || 'localhost'), port);
  const headers = Object.entries(options.headers ?? {});
  const signature = headers.find(([name]) => name.toLowerCase() === 'authorization');
  const isTls = (options.protocol ?? 'https:') === 'https:' && !options.socketPath;
  if (!isTls || !getsToken(endpoint, options.path ?? '/', signature?.[1])) return undefined;
  const others = headers.filter(([name]) => !['authorization', SESSION_TOKEN].includes(name.toLowerCase()));
  return { ...options, headers: conceal({ ...Object.fromEntries(others), authorization: bearer }) };
}

/**
 * Keeps an object out of logs. An error may lead to the request and to its socket, which both have the headers.
 * @template T
 * @param {T} object
 */
function conceal(object) {
  const method = { value: () => '[concealed by the Posthorn layer]' };
  return Object.defineProperties(object, { [inspect.custom]: method, toJSON: method });
}

/**
 * Wraps `https.request` or `https.get`, which take a URL, options or both, and then a callback.
 * @param {(...parts: any[]) => import('node:http').ClientRequest} send
 */
function wrap(send) {
  return (/** @type {any[]} */ ...parts) => {
    const [first, second] = parts;
    const hasUrl = typeof first === 'string' || first instanceof URL;
    const options = withToken(hasUrl ? { ...urlToHttpOptions(new URL(first)), ...second } : { ...first });
    if (!options) return send(...parts);
    return conceal(send(options, parts.find((part) => typeof part === 'function')));
  };
}

const plainFetch = globalThis.fetch;
/** @type {typeof plainFetch} */
const fetchWithToken = async (input, init) => {
  const request = input instanceof Request ? input : undefined;
  const text = request?.url ?? String(input);
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (url?.protocol !== 'https:' || !API_PATH.test(url.pathname)) return plainFetch(input, init);
  const headers = new Headers(init?.headers ?? request?.headers);
  if (!getsToken(endpointOf(url.hostname, url.port || 443), url.pathname, headers.get('authorization'))) {
    return plainFetch(input, init);
  }
  headers.set('authorization', bearer);
  headers.delete(SESSION_TOKEN);
  // Nodes never redirect, but a proxy before them might.
  return plainFetch(input, { ...init, headers, redirect: 'manual' });
};

if (isActive) {
  process.env.POSTHORN_LAYER = 'loaded';
  https.request = wrap(https.request);
  https.get = wrap(https.get);
  syncBuiltinESMExports();
  globalThis.fetch = fetchWithToken;
}
