// Messages per second, from the counts that nodes keep.

import { h, perSecond, svg } from './dom.js';

/** As in `NodeStatus.recent_messages`. */
const [SAMPLES, SAMPLE_S] = [150, 2];
/** The legend shows the average of this many. */
const LATEST = 5;
const [WIDTH, HEIGHT] = [600, 60];

/** The rates of all nodes together, the latest last. */
export const ratesOf = (nodes) => Array.from({ length: SAMPLES }, (_, place) => {
  const sum = (name) => nodes.reduce((total, node) => total + (node.recentMessages.at(place - SAMPLES)?.[name] ?? 0), 0) / SAMPLE_S;
  return { received: sum('received'), sent: sum('sent') };
});

export function drawRates(rates) {
  const most = Math.max(1, ...rates.flatMap(({ received, sent }) => [received, sent]));
  const line = (name) => {
    const x = (place) => WIDTH * place / (SAMPLES - 1);
    const y = (rate) => HEIGHT - 2 - (HEIGHT - 4) * rate / most;
    return svg('polyline', { class: name, points: rates.map((rate, place) => `${x(place)},${y(rate[name])}`).join(' ') });
  };
  const latest = (name) => rates.slice(-LATEST).reduce((sum, rate) => sum + rate[name], 0) / LATEST;
  const legend = (name) => h('span', { class: `legend ${name}` }, h('b', {}, perSecond(latest(name))), ` ${name} per second`);
  return h('section', { class: 'card rates' },
    h('div', { class: 'row between' }, h('h2', {}, 'Messages in the last five minutes'), h('div', { class: 'row' }, legend('received'), legend('sent'))),
    h('div', { class: 'faint scale' }, `${perSecond(most)} per second`),
    svg('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, line('received'), line('sent')));
}
