/** `data` is parsed JSON, a string or a Buffer. A value has a `key`. */
export type Received = {
    data: unknown;
    dataType: string;
    group?: string;
    position?: string;
    key?: string;
    removed?: boolean;
};
export interface User {
    connectionId: string;
    /** With an option, the user first gets earlier messages of the history. */
    join(group: string, options?: {
        last?: number;
        after?: string;
    }): Promise<void>;
    leave(group: string): Promise<void>;
    /** Returns the backend's reply, or throws its `Refusal`. */
    request(event: string, data?: unknown): Promise<unknown>;
    /** Waits for the next message. It skips notices, such as the list of who is online. */
    next(): Promise<Received>;
    /** Waits for the next list of the users who are online in a group. */
    nextOnline(group: string): Promise<string[]>;
    /** Waits until the connection has ended, and returns its close code. */
    closed(): Promise<number>;
    close(): void;
}
export declare function connectUser(url: string, token: string, timeoutMs: number): Promise<User>;
