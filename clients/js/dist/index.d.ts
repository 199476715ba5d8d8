import type { Client, Options } from './api.js';
export * from './api.js';
/**
 * Connects to a hub, such as `wss://HOST/client/hubs/orders.prod`, and stays connected until `close`. If `url` is a function, each
 * attempt calls it.
 */
export declare function connect<Data = unknown>(url: string | (() => string | Promise<string>), options?: Options<Data>): Client;
