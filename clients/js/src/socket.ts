// One WebSocket: it notices silence, and acknowledges messages. After it has ended, it calls nothing.

import { type Options, PosthornError } from './api.js';
import { type Frame, parse } from './frames.js';
import { Timer } from './timer.js';

// By default, a node closes a connection with 1,000 unacknowledged messages or 16 MiB.
const UNACKNOWLEDGED_MAX = 100;
const UNACKNOWLEDGED_CHARS_MAX = 256 * 1024;
const UNACKNOWLEDGED_MS_MAX = 500;

/** A larger frame gets the time that it takes on the slowest link. */
const SMALL_BYTES_MAX = 32 * 1024;
const BYTES_PER_MS_MIN = 4;
const PING = '{"type":"ping"}';

export type Settings = Required<Pick<Options, 'WebSocket' | 'pingAfterMs' | 'patienceMs' | 'frameBytesMax'>>;

export interface SocketEvents {
  /** The number of the first frame that must not be acknowledged yet. */
  firstHeldBack(): number;
  onFrame(frame: Frame): void;
  onLost(code: number, reason: string): void;
  /** The node has sent a frame that is invalid or too large. */
  onUnusable(cause: PosthornError): void;
}

export class Socket {
  /** The number of the last frame that the application has got, or is getting. */
  sequenceId = 0;
  /** The package `ws` has `terminate`. */
  readonly #socket: WebSocket & { terminate?(): void };
  readonly #settings: Settings;
  readonly #events: SocketEvents;
  readonly #silence = new Timer();
  readonly #acknowledgement = new Timer();
  /** Until these times, a large frame may be on its way, to the client and to the node. */
  #receivesUntil = 0;
  #sendsUntil = 0;
  #unansweredPings = 0;
  #isWaiting = true;
  #acknowledgedId = 0;
  #hasEnded = false;
  #unacknowledged = 0;
  #unacknowledgedChars = 0;

  constructor(url: string, protocols: string[], settings: Settings, events: SocketEvents) {
    this.#settings = settings;
    this.#events = events;
    const socket = (this.#socket = new settings.WebSocket(url, protocols) as WebSocket);
    // A node also rejects a return with 101, and accepts one without a frame. So only the answer proves success.
    socket.onopen = () => this.#sendPing();
    socket.onmessage = ({ data }) => this.#onMessage(data);
    let failure = '';
    socket.onclose = ({ code, reason }) => events.onLost(code, reason || failure);
    // Node.js has the cause of a failed handshake here, and not always a `close` afterwards.
    socket.onerror = (event) => {
      failure = (event as ErrorEvent).message ?? '';
      this.#silence.set(0, () => events.onLost(1006, failure));
    };
    this.#awaitAnswer();
  }

  send(text: string): void {
    this.#socket.send(text);
    if (text.length <= SMALL_BYTES_MAX) return;
    this.#sendsUntil = Math.max(this.#sendsUntil, performance.now()) + text.length / BYTES_PER_MS_MIN;
    // Its answer shows that the frame has arrived.
    this.#sendPing();
  }

  /** Finds out whether the socket still works. The time limit begins now, however late a timer has fired. */
  ping(): void {
    if (this.#isWaiting) return;
    this.#sendPing();
    this.#awaitAnswer();
  }

  /** Does not wait for the node, because that can take minutes on a dead socket. */
  end(endsConnection: boolean): void {
    const socket = this.#socket;
    // A backend may wait for it.
    if (endsConnection && socket.readyState === 1 && this.sequenceId > this.#acknowledgedId) this.acknowledge();
    this.#hasEnded = true;
    this.#silence.clear();
    this.#acknowledgement.clear();
    socket.onopen = socket.onmessage = socket.onclose = null;
    socket.onerror = () => {};
    socket.close(endsConnection ? 1000 : 4000);
    if (!endsConnection) socket.terminate?.();
  }

  #onMessage(text: string): void {
    const reject = (message: string, reason: string) => this.#events.onUnusable(new PosthornError('disconnected', message, reason));
    if (text.length > this.#settings.frameBytesMax) return reject('the node has sent a frame above frameBytesMax', 'FrameTooLarge');
    const handledId = this.sequenceId;
    try {
      this.#onFrame(parse(text), text.length);
    } catch (error) {
      // The application has not got this frame.
      this.sequenceId = handledId;
      reject(`the node has sent an invalid frame: ${error}`, 'InvalidFrame');
    }
  }

  #onFrame(frame: Frame, chars: number): void {
    this.#receivesUntil = frame.bytes ? performance.now() + frame.bytes / BYTES_PER_MS_MIN : 0;
    if (frame.type === 'pong' && !--this.#unansweredPings) this.#sendsUntil = 0;
    this.#isWaiting = false;
    // Set here each time, because a hidden tab delays a chain of timers by up to a minute.
    this.#silence.set(this.#settings.pingAfterMs, () => this.ping());
    this.#events.onFrame(frame);
    if (!frame.sequenceId || this.#hasEnded) return;
    if (frame.wantsAck) this.acknowledge();
    else this.#count(chars);
  }

  #awaitAnswer(): void {
    this.#isWaiting = true;
    this.#silence.set(this.#settings.patienceMs, () => {
      if (performance.now() > Math.max(this.#receivesUntil, this.#sendsUntil)) return this.#events.onLost(1006, 'no answer in time');
      // Shows the node that the client is alive.
      this.#sendPing();
      this.#awaitAnswer();
    });
  }

  #sendPing(): void {
    this.#unansweredPings++;
    this.send(PING);
  }

  /** The count and the size need no timer, which a hidden tab would delay. */
  #count(chars: number): void {
    this.#unacknowledgedChars += chars;
    if (++this.#unacknowledged >= UNACKNOWLEDGED_MAX || this.#unacknowledgedChars >= UNACKNOWLEDGED_CHARS_MAX) this.acknowledge();
    else if (this.#unacknowledged === 1) this.#acknowledgement.set(UNACKNOWLEDGED_MS_MAX, () => this.acknowledge());
  }

  acknowledge(): void {
    this.#acknowledgement.clear();
    this.#unacknowledged = this.#unacknowledgedChars = 0;
    this.#acknowledgedId = Math.min(this.sequenceId, this.#events.firstHeldBack() - 1);
    if (this.#acknowledgedId) this.send(`{"type":"sequenceAck","sequenceId":${this.#acknowledgedId}}`);
  }
}
