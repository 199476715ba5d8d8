// @ts-check
// The steps of the editor, in the order and the words of API Gateway's console.

import { button, h, withCode } from './dom.js';
import { allowedIntegration } from './draft.js';
import { input, labelled } from './form.js';
import { keysOf } from './settings.js';

/** @typedef {Record<string, any>} Answer A message of the API, as JSON. */
/** @typedef {import('./form.js').Form} Form */

const PREDEFINED_ROUTES = ['$connect', '$disconnect', '$default'];
const INTEGRATION_TYPES = [
  ['AWS_PROXY', 'Lambda'], ['HTTP_EVENT', 'HTTP (event as JSON)'], ['HTTP_PROXY', 'HTTP proxy'], ['HTTP', 'HTTP (template)'],
  ['GRPC', 'gRPC'], ['CLOUD_EVENT', 'CloudEvents'], ['AWS', 'AWS service'], ['MOCK', 'Mock'],
];
const AUTHORIZATIONS = [['NONE', 'None'], ['CUSTOM', 'Lambda'], ['JWT', 'JWT'], ['AWS_IAM', 'IAM']];
const CONNECT = ['routes', '$connect'];

/** @type {(title: string, about: string, ...content: unknown[]) => HTMLElement} */
const step = (title, about, ...content) => h('section', { class: 'step', 'aria-label': title },
  h('div', {}, h('h2', {}, title), h('p', { class: 'hint' }, withCode(about))), h('div', { class: 'stack' }, content));

/** @type {(grants: Answer[], key: string) => string} */
const allowed = (grants, key) => {
  const patterns = [...new Set(grants.flatMap((grant) => grant[key]))];
  if (!patterns.length) return `Ask your operator to add \`${key}\` to the grant of this API.`;
  return patterns.includes('*') ? '' : `Allowed: ${patterns.map((pattern) => `\`${pattern}\``).join(', ')}`;
};

/** @type {(form: Form, grants: Answer[]) => HTMLElement} */
const details = (form, grants) => {
  const { draft } = form;
  const name = input(draft.apiId, (text) => { draft.apiId = text.trim(); }, { readonly: !!draft.base });
  return step('API details', 'The expression finds the route key in each message.', h('div', { class: 'pair' },
    labelled('API name', ['api_id'], name, draft.base ? '' : allowed(grants, 'apis')),
    form.text('Route selection expression', ['route_selection_expression'], { placeholder: '$request.body.action' })));
};

/** @type {(form: Form, path: string[]) => HTMLElement} */
const twoWay = (form, path) => {
  const expression = [...path, 'route_response_selection_expression'];
  const responses = [...path, 'route_responses'];
  const oninput = (/** @type {import('./form.js').Edit} */ { target }) => {
    form.set(expression, target.checked ? '$default' : undefined);
    if (!target.checked) form.set(responses, undefined);
  };
  const checked = !!form.get(...expression) || keysOf(form.get(...responses)).length > 0;
  return h('label', { class: 'check' }, h('input', { type: 'checkbox', checked, oninput }), 'Two-way');
};

/** @param {Form} form */
function routes(form) {
  const keys = keysOf(form.get('routes'));
  const targets = keysOf(form.get('integrations')).map((id) => [`integrations/${id}`, id]);
  const add = (/** @type {string} */ key) => {
    form.set(['routes', key], { target: targets[0]?.[0] });
    form.redraw();
  };
  const row = (/** @type {string} */ key) => form.entry('Route', ['routes', key],
    form.select('Integration', ['routes', key, 'target'], { options: [...targets, ['', 'No integration']] }),
    (key === '$default' || !key.startsWith('$')) && twoWay(form, ['routes', key]));
  const offer = (/** @type {string} */ key) => button(`Add ${key}`, () => {
    add(key);
    /** @type {HTMLElement | null} */ (document.querySelector('.offers button, .adder input'))?.focus();
  });
  return step('Routes', '`$connect` and `$disconnect` run when a client connects and leaves. `$default` gets the messages that match no other route. '
    + 'A two-way route sends the response to the client.',
  keys.map(row), h('div', { class: 'row offers' }, PREDEFINED_ROUTES.filter((key) => !keys.includes(key)).map(offer)),
  form.adder('routes', { label: 'Route key', action: 'Add route', placeholder: 'e.g. sendmessage', add }));
}

/** @type {(form: Form, path: string[], grants: Answer[]) => HTMLElement} */
const integration = (form, path, grants) => {
  const [typePath, uri, mock] = ['integration_type', 'integration_uri', 'mock_response'].map((key) => [...path, key]);
  const type = form.get(...typePath);
  const change = (/** @type {string} */ next) => {
    const nameOf = (/** @type {string} */ own) => (own === 'MOCK' ? mock : uri).join('.');
    form.swap({ name: nameOf(type), paths: [uri, mock] }, { name: nameOf(next), defaults: next === 'MOCK' ? [[mock, { echo: true }]] : [] });
    form.set(typePath, next);
    form.redraw();
  };
  const address = () => {
    if (type === 'MOCK') return h('p', { class: 'hint' }, form.get(...mock, 'echo') ? 'Echoes the messages of two-way routes.' : 'Its response is in All settings.');
    if (type === 'AWS_PROXY') return form.text('Lambda function', uri, { placeholder: 'name or ARN', hint: allowed(grants, 'functions') });
    return type === 'AWS' ? form.text('ARN', uri) : form.text('Endpoint URL', uri, { hint: allowed(grants, 'backends') });
  };
  return form.entry('Integration', path, form.select('Integration type', typePath, { options: INTEGRATION_TYPES, change }), address());
};

/** @type {(form: Form, grants: Answer[]) => HTMLElement} */
const integrations = (form, grants) => {
  const add = (/** @type {string} */ id) => {
    form.set(['integrations', id], allowedIntegration(grants));
    form.redraw();
  };
  return step('Integrations', 'The backends that the routes call. Several routes can share one.',
    keysOf(form.get('integrations')).map((id) => integration(form, ['integrations', id], grants)),
    form.adder('integrations', { label: 'Another integration', action: 'Add integration', placeholder: 'its name', add }));
};

/** @type {(form: Form, type: string) => import('./form.js').Setting[]} */
const newAuthorization = (form, type) => {
  if (type === 'NONE') return [];
  if (type === 'AWS_IAM') return [[[...CONNECT, 'authorization_type'], type]];
  const id = type === 'JWT' ? 'jwt' : 'lambda';
  const ofType = type === 'JWT' ? { authorizer_type: type, jwt_configuration: {} } : { authorizer_type: 'REQUEST' };
  // Browsers cannot add headers to a handshake.
  const settings = { ...ofType, identity_source: ['route.request.querystring.token'] };
  return [[[...CONNECT, 'authorization_type'], type], [[...CONNECT, 'authorizer_id'], id], [['authorizers', id], form.get('authorizers', id) ?? settings]];
};

/** @param {Form} form */
function authorizer(form) {
  const id = form.get(...CONNECT, 'authorizer_id');
  const path = ['authorizers', typeof id === 'string' ? id : ''];
  const jwt = [...path, 'jwt_configuration'];
  const implied = () => {
    if (id) return form.get(...jwt) ? 'JWT' : 'CUSTOM';
    return form.get(...CONNECT, 'authorizer_ids')?.length ? 'ANY' : 'NONE';
  };
  const chosen = form.get(...CONNECT, 'authorization_type') ?? implied();
  const change = (/** @type {string} */ next) => {
    const ofRoute = ['authorization_type', 'authorizer_id', 'authorizer_ids', 'authorization_scopes'].map((key) => [...CONNECT, key]);
    form.swap({ name: chosen, paths: [...ofRoute, path] }, { name: next, defaults: newAuthorization(form, next) });
    form.redraw();
  };
  const fields = chosen === 'JWT'
    ? [form.text('Issuer', [...jwt, 'issuer']), form.text('Audience', [...jwt, 'audience'], { isList: true }), form.text('JWKS URL', [...jwt, 'jwks_uri'])]
    : form.text('Authorizer function', [...path, 'authorizer_uri'], { placeholder: 'name, ARN or URL' });
  return step('Authorizer', 'Decides which clients may connect.', h('div', { class: 'pair', 'data-key': path.join('.') },
    form.select('Authorization', [...CONNECT, 'authorization_type'], { options: AUTHORIZATIONS, chosen, change }),
    !!id && [fields, form.text('Identity source', [...path, 'identity_source'], { isList: true })]));
}

/** @param {Form} form */
const stage = ({ draft }) => step('Stage', 'Each stage has its own URL. Only this one changes.',
  h('div', { class: 'pair' }, labelled('Stage name', ['stage'], input(draft.stage, (text) => { draft.stage = text.trim(); }))));

/** @type {(form: Form, grants: Answer[]) => HTMLElement[]} */
export const steps = (form, grants) => [details(form, grants), routes(form), integrations(form, grants), authorizer(form), stage(form)];
