// The settings of a client, and their defaults.

import type { ConnectionOptions } from 'node:tls';

export interface Config {
  /** The addresses of `api.listen`, as `host:port` or as URLs. Each address of a DNS name counts as one node. */
  nodes: string[];
  /** The API and the stage that audiences belong to. */
  api: string;
  stage: string;
  /** The token of the backend's principal. A function is called before each attempt, so it should cache its result. */
  token?: string | (() => string | Promise<string>);
  /** Authorities to trust, or a client certificate. Without it, `host:port` uses TLS except on loopback. */
  tls?: Pick<ConnectionOptions, 'ca' | 'cert' | 'key' | 'servername'>;
  /** The limit for a call with all its attempts. Default: 30 s. At most 100 s. */
  timeoutMs?: number;
  /** The limit for the first attempt of a message or a read. It doubles after each timeout, three times at most. Default: 1 s. */
  attemptTimeoutMs?: number;
  /** The limit for an attempt of a change. Keep it longer than `cluster.node_timeout_ms`. Default: 6 s. */
  changeTimeoutMs?: number;
}

export type Settings = ReturnType<typeof settingsOf>;

export function settingsOf({ nodes, token, tls, timeoutMs = 30_000, attemptTimeoutMs = 1000, changeTimeoutMs = 6000 }: Config) {
  check(Array.isArray(nodes) && nodes.length > 0, '`nodes` must be a list with at least one address');
  check(timeoutMs > 0 && timeoutMs <= 100_000, '`timeoutMs` must be between 0 and 100,000, because keys last two minutes');
  check(attemptTimeoutMs > 0 && changeTimeoutMs > 0, '`attemptTimeoutMs` and `changeTimeoutMs` must be positive');
  const urls = nodes.map((node) => {
    const isPlain = !tls && /^(localhost|127(\.\d+){3}|\[::1\]):/.test(node);
    const url = /^[^/]+:\d+$/.test(node) ? `${isPlain ? 'http' : 'https'}://${node}` : node;
    check(/^https?:\/\/[^/@]+\/?$/.test(url) && URL.canParse(url), `a node must be host:port or a URL without a path, but is "${node}"`);
    check(!tls || url.startsWith('https:'), '`tls` and http:// exclude each other');
    return new URL(url);
  });
  return { urls, token, tls, timeoutMs, attemptTimeoutMs, changeTimeoutMs };
}

export function check(holds: unknown, rule: string): asserts holds {
  if (!holds) throw new TypeError(`posthorn: ${rule}`);
}

/** Rejects unknown options. An ignored `where`, for example, would send a message to too many clients. */
export function checkOptions(names: string[], options: unknown = {}): void {
  check(options && typeof options === 'object', `options are an object with some of: ${names.join(', ')}`);
  for (const name of Object.keys(options)) {
    check(name !== 'where' && name !== 'except', `\`${name}\` belongs in the audience, and not in the options`);
    check(names.includes(name), `there is no option \`${name}\`, only: ${names.join(', ')}`);
  }
}
