// @ts-check
// Lists the bans, blocks a user or an address, and lifts a ban.

import { actionButton, actionForm } from './actions.js';
import { act, repeat } from './api.js';
import { call, readPages, shown } from './calls.js';
import { ago, button, cells, clock, count, field, h, partsOf, plural, select, table, withCode } from './dom.js';
import { lacking, leftOut, may, stageAt, stageChoices, stageName } from './endpoints.js';
import { contains, prefixOf } from './networks.js';

/** @import { Question, Values } from './actions.js' */
/** @import { Permission, StageId } from './endpoints.js' */
/** @import { Ban } from './proto.js' */

/** @typedef {StageId & { userId?: string, address?: string, durationS?: number, note: string }} Block */
/** @typedef {(result: string) => Promise<void>} OnChanged */

const COLUMNS = ['User or address', 'Ban', 'API / stage', 'Ends', 'Created', 'Note', ''];
const DURATIONS_S = [
  ['3600', 'for an hour'],
  ['86400', 'for a day'],
  ['', 'until lifted'],
];
/** @type {Permission[]} */
const MAY_BAN = ['delete', 'operate'];
/** @type {Permission[]} */
const MAY_LIST = ['list', 'inspect'];
/** The share of an address is estimated from this many connections. */
const SAMPLE_SIZE = 1000;
const REFRESH_MS = 5000;
const PROXY_RISK =
  'If a proxy or load balancer connects from this address, the ban locks out all its clients. Check `edge.trusted_proxies` first.';

/** @type {(values: Values) => Block} */
const blockOf = ({ stage, kind, subject, durationS, note }) => ({
  ...stageAt(stage),
  [kind]: subject.trim(),
  durationS: durationS ? Number(durationS) : undefined,
  note,
});

/** @param {Ban} ban */
const subjectOf = (ban) => ban.blockedAddress ?? ban.blockedUserId ?? ban.revokedUserId;

/** @param {Ban} ban */
function kindOf(ban) {
  if (ban.blockedAddress !== undefined) return 'address blocked';
  return ban.blockedUserId === undefined ? 'tokens revoked' : 'user blocked';
}

/**
 * Counts the connections that a block would close, and all connections of its stage.
 * @param {Block} block
 */
async function countAffected({ apiId, stage, userId, address }) {
  const everyone = await call('GroupService/CountConnections', { audience: { apiId, stage } });
  const total = everyone.connections;
  const isPartial = everyone.unknownNodes > 0;
  if (address === undefined) {
    const user = await call('GroupService/CountConnections', { audience: { apiId, stage, userId } });
    return { affected: user.connections, total, isEstimate: isPartial || user.unknownNodes > 0 };
  }

  const listed = await call('ConnectionService/ListConnections', {
    apiId,
    stage,
    pageSize: SAMPLE_SIZE,
    markEnded: true,
  });
  const open = listed.connections.filter(({ hasEnded }) => !hasEnded);
  const affected = open.filter(({ sourceIp }) => contains(address, sourceIp)).length;
  if (!listed.nextPageToken) return { affected, total: open.length, isEstimate: false };
  return { affected: Math.round((total * affected) / Math.max(open.length, 1)), total, isEstimate: true };
}

/**
 * Says how many connections a block would close. If it may be most of them, asks for a second confirmation.
 * @param {Block} block
 */
async function effectOf(block) {
  const proxyRisk = block.address !== undefined && h('p', {}, withCode(PROXY_RISK));
  const warning = (/** @type {unknown} */ reason) =>
    h(
      'div',
      { class: 'notice danger stack' },
      reason,
      proxyRisk,
      h('label', { class: 'check' }, h('input', { type: 'checkbox', required: true }), 'Block it anyway'),
    );
  if (!may(['list'], block)) {
    const unknown = lacking('Counting the affected connections', ['list'], block);
    return proxyRisk ? warning(unknown) : unknown;
  }

  const { affected, total, isEstimate } = await countAffected(block);
  const share = h(
    'p',
    {},
    h(
      'b',
      {},
      `This closes ${isEstimate ? 'about ' : ''}${count(affected)} of ${plural(total, 'connection')} of the stage.`,
    ),
  );
  return 2 * affected > total ? warning(share) : [share, proxyRisk];
}

/**
 * @param {Block} block
 * @returns {Promise<Question>}
 */
async function questionFor(block) {
  const { apiId, stage, userId, address, durationS } = block;
  if (address !== undefined && !prefixOf(address))
    throw new Error('address: must be an IP address, or a network such as 192.0.2.0/24');
  const [effect, listed] = await Promise.all([
    effectOf(block),
    may(MAY_LIST, block) ? call('BanService/ListBans', { apiId, stage }) : undefined,
  ]);
  const earlier = listed?.bans.find(({ blockedUserId, blockedAddress }) =>
    address === undefined ? blockedUserId === userId : blockedAddress && prefixOf(blockedAddress) === prefixOf(address),
  );
  const mayHaveEarlier = !earlier && (!listed || listed.nextPageToken !== '');
  const duration = DURATIONS_S.find(([seconds]) => seconds === String(durationS ?? ''))?.[1];
  const content = [
    h('p', {}, `Its handshakes are rejected ${duration}.`),
    effect,
    mayHaveEarlier && h('p', { class: 'hint' }, 'If it is already blocked, this replaces that block.'),
    !!earlier &&
      h(
        'p',
        { class: 'notice' },
        'This replaces the current block, which lasts until ',
        earlier.untilS === undefined ? 'it is lifted' : clock(1000 * earlier.untilS),
        '.',
      ),
  ];
  return { title: `Block ${userId ?? address} in ${stageName(block)}`, content };
}

/** @type {(parameters: URLSearchParams, onChanged: OnChanged) => HTMLElement} */
const blockForm = (parameters, onChanged) => {
  const stages = stageChoices(MAY_BAN);
  const chosen = `${parameters.get('api')}/${parameters.get('stage')}`;
  // Another stage must not take the place of the one that the address names.
  if (parameters.has('api') && !stages.some(([value]) => value === chosen)) stages.unshift(['', 'choose…']);
  const fields = [
    select('API / stage', 'stage', stages, /** @type {object} */ ({ chosen, required: true })),
    select(
      'Kind',
      'kind',
      [
        ['userId', 'user'],
        ['address', 'address'],
      ],
      /** @type {object} */ ({ chosen: parameters.has('address') ? 'address' : 'userId' }),
    ),
    field('User, address or network', 'subject', {
      class: 'wide',
      required: true,
      value: parameters.get('address') ?? parameters.get('user') ?? '',
    }),
    select('Duration', 'durationS', DURATIONS_S),
    field('Note', 'note', { size: 14, maxlength: 256 }),
  ];
  return actionForm(
    {
      verb: 'Block',
      target: 'clients',
      needs: MAY_BAN,
      question: (values) => questionFor(blockOf(values)),
      perform: (values) => call('BanService/BlockClients', blockOf(values)),
      onDone: ({ closed }, { subject, stage }) =>
        onChanged(
          `${subject.trim()} is blocked in ${stageName(stageAt(stage))}. Closed ${plural(closed, 'connection')}.`,
        ),
    },
    fields,
    { class: 'danger' },
  );
};

/** @type {(ban: Ban, onChanged: OnChanged) => HTMLElement} */
const rowOf = (ban, onChanged) => {
  const { apiId, stage, blockedAddress, blockedUserId, revokedUserId, untilS, madeAtS, madeBy, note } = ban;
  const name = `${subjectOf(ban)} in ${stageName(ban)}`;
  const lift = actionButton(
    {
      verb: 'Lift',
      target: `the ${revokedUserId === undefined ? 'ban' : 'revocation'} of ${name}`,
      needs: MAY_BAN,
      stage: ban,
      question: () => ({ content: [h('p', {}, 'The clients that it rejects can then connect again.')] }),
      perform: () => call('BanService/LiftBan', { apiId, stage, blockedAddress, blockedUserId, revokedUserId }),
      onDone: () => onChanged(`The ban of ${name} is lifted.`),
    },
    { class: 'quiet' },
  );
  return cells(
    h('b', { class: 'text' }, subjectOf(ban)),
    kindOf(ban),
    stageName(ban),
    untilS === undefined ? 'when lifted' : clock(1000 * untilS),
    `${ago(1000 * madeAtS)}${madeBy && ` by ${madeBy}`}`,
    h('span', { class: 'text' }, note || '–'),
    lift,
  );
};

/** @type {(view: HTMLElement, parameters: URLSearchParams) => void} */
export const showBans = (view, parameters) => {
  const result = h('p', { class: 'notice success', role: 'status', tabindex: -1 });
  const list = h('div');
  const drawParts = partsOf(list);
  let pagesShown = 1;
  let loads = 0;
  const showMore = () => {
    pagesShown++;
    return act(load);
  };
  const load = async () => {
    if (!may(MAY_LIST)) return drawParts(0, [lacking('This list', MAY_LIST)]);
    const own = ++loads;
    const pages = await readPages(pagesShown, (pageToken) => call('BanService/ListBans', { pageToken }));
    // The answer to an earlier load may arrive late.
    if (own !== loads) return;
    const bans = pages.flatMap((page) => page.bans).sort((one, other) => other.madeAtS - one.madeAtS);
    drawParts(0, [
      table(
        COLUMNS,
        bans.map((ban) => rowOf(ban, onChanged)),
        'No user or address is banned.',
      ),
      [leftOut(MAY_LIST), !!pages.at(-1)?.nextPageToken && h('p', {}, button('Show more', showMore, { id: 'more' }))],
    ]);
  };
  /** @type {OnChanged} */
  const onChanged = async (text) => {
    result.textContent = text;
    await load();
    // The button of a lifted ban is gone.
    if (document.activeElement === document.body) result.focus();
  };
  view.replaceChildren(
    h('h1', {}, 'Bans'),
    h(
      'p',
      { class: 'faint' },
      'A ban closes the connections of a user or an address in one stage, and rejects new ones.',
    ),
    blockForm(parameters, onChanged),
    result,
    list,
  );
  repeat(load, shown, REFRESH_MS);
};
