// One group, or the user: its position, its joins, and the way of its messages to the application.
//
// Invariants:
//
// * The joins of a group share one membership. Without joins, the client's own handlers get the messages.
// * Nothing is passed on between a leave and its answer, which follows all messages of the old membership.

import { type Handlers, type JoinOptions, type Membership, PosthornError, type Reset } from './api.js';
import type { Calls } from './calls.js';
import { decode, type Frame, isTemporary, type Notice } from './frames.js';
import { pauseMs, Timer } from './timer.js';

export interface Context {
  calls: Calls;
  handlers: Handlers;
  /** Calls the application, and reports its exception. */
  guard(callback: () => void): void;
  onError(error: unknown): void;
}

interface Join {
  options: JoinOptions;
  settle(isJoined: boolean): void;
}

export class Topic {
  position?: string;
  readonly #group?: string;
  readonly #context: Context;
  readonly #joins = new Set<Join>();
  readonly #retry = new Timer();
  /** The membership on this connection. `asked`: the node may have got a join. */
  #phase: 'none' | 'asked' | 'joined' | 'leaving' = 'none';
  #cancel?: () => void;
  #last?: number;
  #online?: Notice;
  /** The client has been a member, on any connection. */
  #hasBegun = false;
  #hasMessages = false;
  /** This connection has got a message or a notice. */
  #isHeard = false;
  /** The client is a member without a join, for example by its token. So the position outlasts the joins. */
  #isGiven = false;
  /** The joins are owed a reset, once the client is a member again. */
  #hasGap = false;

  constructor(group: string | undefined, context: Context) {
    this.#group = group;
    this.#context = context;
  }

  get isInUse(): boolean {
    return this.#joins.size > 0 || this.#phase === 'leaving';
  }

  join(options: JoinOptions): Membership {
    const join = { options } as Join;
    const joined = new Promise<boolean>((resolve) => (join.settle = resolve));
    if (this.#phase === 'leaving') this.#joins.add(join);
    else this.#admit(join);
    return { joined, leave: () => this.#leave(join) };
  }

  onMessage(frame: Frame): void {
    const { notice, position } = frame;
    const { reason, users, count } = (notice ? frame.data : {}) as Notice;
    const isMoved = notice === 'joined' && this.position && this.position !== position;
    this.position = position ?? this.position;
    this.#hasBegun = this.#isHeard = true;
    this.#isGiven ||= this.#phase === 'none';
    if (notice?.startsWith('online')) this.#online = users && (frame.data as Notice);
    this.#hasMessages ||= !notice;
    // Messages can overtake the answer to the join. A callback for the reset may leave, or close the client.
    const hadJoins = this.#joins.size > 0;
    this.#tellGap();
    if (this.#phase === 'leaving' || (hadJoins && !this.#joins.size)) return;
    if (!notice) {
      const data = decode(frame);
      this.#tell((handlers) => handlers.onMessage?.(data, frame));
    } else if (notice === 'online') this.#tell((handlers) => handlers.onOnline?.(users, count, this.#group!));
    else if (notice === 'reset' || isMoved) this.#reset(isMoved ? 'moved' : reason);
  }

  /** The connection is over, and its memberships with it. */
  onEnded(): void {
    this.#stop();
    this.#online = undefined;
    if (this.#phase === 'leaving') this.#onLeft();
    this.#phase = 'none';
    this.#isHeard = false;
  }

  /** The positions of another user say nothing about this one. */
  onConnected(isOtherUser: boolean): void {
    this.#hasGap ||= this.#hasBegun && (isOtherUser || !this.position) && this.#joins.size > 0;
    if (isOtherUser) this.position = undefined;
    if (this.#joins.size) this.#ask();
  }

  /** Ends all joins. With an error, it tells them why. */
  end(error?: PosthornError): void {
    const joins = [...this.#joins];
    this.#stop();
    this.#joins.clear();
    this.#forget();
    for (const { options, settle } of joins) {
      settle(false);
      if (error) this.#context.guard(() => (options.onError ? options.onError(error) : this.#context.onError(error)));
    }
  }

  /** Only the first join chooses where the messages begin. The others are told if they have asked for more. */
  #admit(join: Join): void {
    const { after, last = 0 } = join.options;
    const isFirst = !this.#joins.size;
    if (isFirst && !this.position) [this.position, this.#last] = [after ?? undefined, join.options.last];
    const isMoved = after ? after !== this.position : last > (this.#hasMessages ? 0 : (this.#last ?? 0));
    this.#joins.add(join);
    if (isFirst) this.#ask();
    if (this.#phase === 'joined') join.settle(true);
    // The application gets its membership before the first call.
    queueMicrotask(() => {
      const online = this.#online;
      if (isMoved) this.#tell((handlers) => handlers.onReset?.({ group: this.#group, reason: 'moved' }), [join]);
      if (online) this.#tell((handlers) => handlers.onOnline?.(online.users, online.count, this.#group!), [join]);
    });
  }

  #leave(join: Join): void {
    join.settle(false);
    if (!this.#joins.delete(join) || this.#joins.size || this.#phase === 'leaving') return;
    if (this.#phase === 'none') return this.end();
    this.#phase = 'leaving';
    this.#hasGap = false;
    this.#change(() => ({ type: 'leaveGroup' }), (error) => {
      // A client that may not leave stays a member.
      this.#isGiven = this.#isHeard &&= !!error;
      this.#onLeft();
    });
  }

  #onLeft(): void {
    const joins = [...this.#joins];
    this.#joins.clear();
    this.#forget();
    for (const join of joins) this.#admit(join);
  }

  #ask(): void {
    let after: string | undefined;
    const frame = () => {
      this.#phase = 'asked';
      after = this.position;
      return { type: 'joinGroup', after, last: after ? undefined : this.#last };
    };
    this.#change(frame, (error) => {
      if (!error) return this.#onJoined();
      if (error.name !== 'BadRequest' || !after || !this.#hasBegun) {
        this.#isGiven = this.#isHeard;
        return this.end(new PosthornError('rejected', `join ${this.#group}: ${error.message}`, error.name));
      }
      // The group no longer has a history.
      this.position = this.#last = undefined;
      this.#hasGap = true;
      this.#ask();
    });
  }

  #onJoined(): void {
    this.#phase = 'joined';
    this.#hasBegun = true;
    for (const join of this.#joins) join.settle(true);
    this.#tellGap();
  }

  #tellGap(): void {
    if (!this.#hasGap) return;
    this.#hasGap = false;
    this.#reset('reconnected');
  }

  /** Replaces the change in progress, and repeats this one until its answer is final. */
  #change(frame: () => object, onAnswer: (error: Frame['error']) => void, failures = 0): void {
    this.#stop();
    this.#cancel = this.#context.calls.change({
      frame: () => ({ ...frame(), group: this.#group }),
      onAnswer: (error) => {
        if (error && isTemporary(error.name)) this.#retry.set(pauseMs(failures), () => this.#change(frame, onAnswer, failures + 1));
        else onAnswer(error);
      },
    });
  }

  #stop(): void {
    this.#cancel?.();
    this.#retry.clear();
  }

  #forget(): void {
    this.#phase = 'none';
    this.#hasGap = false;
    if (this.#isGiven) return;
    this.position = this.#last = this.#online = undefined;
    this.#hasBegun = this.#hasMessages = false;
  }

  #reset(reason: Reset['reason']): void {
    this.#tell((handlers) => handlers.onReset?.({ group: this.#group, reason }));
  }

  /** A callback may end any join, or add one. */
  #tell(call: (handlers: Handlers) => void, joins = [...this.#joins]): void {
    const { guard, handlers } = this.#context;
    if (!joins.length) guard(() => call(handlers));
    for (const join of joins) if (this.#joins.has(join)) guard(() => call(join.options));
  }
}
