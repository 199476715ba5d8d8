// @ts-check
// The steps of the editor, in the order and the words of API Gateway's console.

import { button, h, withCode } from './dom.js';
import { changeStage } from './draft.js';
import { asList, asNumber, checkbox, idOf, input, labelled, step } from './form.js';
import { allowed } from './grants.js';
import { ensureResponse, integrations } from './integrations.js';
import { keysOf } from './settings.js';

/** @import { DeploymentGrant } from './proto.js' */
/** @typedef {import('./form.js').Form} Form */

const PREDEFINED_ROUTES = ['$connect', '$disconnect', '$default'];
const AUTHORIZATIONS = [
  ['NONE', 'None'],
  ['CUSTOM', 'Lambda'],
  ['JWT', 'JWT'],
  ['AWS_IAM', 'IAM'],
];
const CONNECT = ['routes', '$connect'];
const VARIABLE_RULE = { pattern: '\\s*\\w{1,64}\\s*', title: 'Use 1 to 64 letters, digits or _.' };

/** @type {(form: Form, grants: DeploymentGrant[]) => HTMLElement} */
const details = (form, grants) => {
  const { draft } = form;
  const name = input(
    draft.apiId,
    (text) => {
      draft.apiId = text.trim();
    },
    { readonly: !!draft.base },
  );
  return step(
    'API details',
    'The expression finds the route key in each message.',
    h(
      'div',
      { class: 'pair' },
      labelled('API name', ['api_id'], name, draft.base ? '' : allowed(grants, 'apis')),
      form.text('Route selection expression', ['route_selection_expression'], { placeholder: '$request.body.action' }),
    ),
  );
};

/** @type {(form: Form, path: string[]) => boolean} */
const isTwoWay = (form, path) =>
  !!form.get(...path, 'route_response_selection_expression') || keysOf(form.get(...path, 'route_responses')).length > 0;

/**
 * Adds the settings that a changed route needs, and that have no field.
 * @type {(form: Form, path: string[]) => void}
 */
const complete = (form, path) => {
  const target = form.get(...path, 'target');
  const isConnect = path[1] === '$connect';
  if (isConnect && !keysOf(form.get(...path)).length) form.set([...path, 'authorization_type'], 'NONE');
  if (typeof target === 'string' && (isConnect || isTwoWay(form, path)))
    ensureResponse(form, target.replace('integrations/', ''));
};

/**
 * Removes the sections that only an authorization has needed. Unused authorizers need an explicit `NONE`.
 * @param {Form} form
 */
function tidyAuthorization(form) {
  const connect = form.get(...CONNECT) ?? {};
  if (!keysOf(form.get('authorizers')).length) form.set(['authorizers'], undefined);
  else if (!connect.authorization_type && !connect.authorizer_id && !connect.authorizer_ids)
    form.set([...CONNECT, 'authorization_type'], 'NONE');
  if (!keysOf(form.get(...CONNECT)).length) form.set(CONNECT, undefined);
}

/** @type {(form: Form, path: string[]) => HTMLElement} */
const twoWay = (form, path) => {
  const expression = [...path, 'route_response_selection_expression'];
  const responses = [...path, 'route_responses'];
  const change = (/** @type {boolean} */ checked) => {
    form.set(expression, checked ? '$default' : undefined);
    if (!checked) form.set(responses, undefined);
    complete(form, path);
  };
  return checkbox('Two-way', isTwoWay(form, path), change);
};

/** @param {Form} form */
function routes(form) {
  const keys = keysOf(form.get('routes'));
  const targets = keysOf(form.get('integrations')).map((id) => [`integrations/${id}`, id]);
  const add = (/** @type {string} */ key) => {
    form.set(['routes', key], { target: targets[0]?.[0] });
    complete(form, ['routes', key]);
    form.redraw();
  };
  const row = (/** @type {string} */ key) => {
    const path = ['routes', key];
    const isForMessages = key === '$default' || !key.startsWith('$');
    const target = [...path, 'target'];
    const change = (/** @type {string} */ value) => {
      form.set(target, value || undefined);
      complete(form, path);
    };
    const needsTarget = key !== '$connect' && key !== '$disconnect' && form.get(...target);
    const options = needsTarget ? targets : [...targets, ['', 'No integration']];
    // Only `$connect` uses authorizers.
    const onRemove = () => key === '$connect' && form.set(['authorizers'], undefined);
    const fields = [form.select('Integration', target, { options, change }), isForMessages && twoWay(form, path)];
    return form.entry('Route', path, fields, onRemove);
  };
  const offer = (/** @type {string} */ key) =>
    button(`Add ${key}`, () => {
      add(key);
      /** @type {HTMLElement | null} */ (document.querySelector('.offers button, .adder input'))?.focus();
    });
  return step(
    'Routes',
    '`$connect` and `$disconnect` run when a client connects and leaves. `$default` gets the messages that match no other route. ' +
      'A two-way route sends the response to the client.',
    keys.map(row),
    h('div', { class: 'row offers' }, PREDEFINED_ROUTES.filter((key) => !keys.includes(key)).map(offer)),
    form.adder(['routes'], { label: 'Route key', action: 'Add route', placeholder: 'e.g. sendmessage', add }),
  );
}

/** @type {(form: Form, type: string) => import('./form.js').Setting[]} */
const newAuthorization = (form, type) => {
  if (type === 'NONE') return [];
  if (type === 'AWS_IAM') return [[[...CONNECT, 'authorization_type'], type]];
  const id = type === 'JWT' ? 'jwt' : 'lambda';
  const ofType = type === 'JWT' ? { authorizer_type: type, jwt_configuration: {} } : { authorizer_type: 'REQUEST' };
  // Browsers cannot add headers to a handshake.
  const settings = { ...ofType, identity_source: ['route.request.querystring.token'] };
  return [
    [[...CONNECT, 'authorization_type'], type],
    [[...CONNECT, 'authorizer_id'], id],
    [['authorizers', id], form.get('authorizers', id) ?? settings],
  ];
};

/** @param {Form} form */
function apiKey(form) {
  const path = [...CONNECT, 'api_key_required'];
  const isRequired = form.get(...path) === true;
  const change = (/** @type {boolean} */ checked) => {
    form.set(path, checked || undefined);
    tidyAuthorization(form);
    form.redraw();
  };
  const hint =
    'Clients send the key in the header `x-api-key`, which browsers cannot set. ' +
    'The operator lists the key in `api_keys`, and this stage in one of the `usage_plans`. Until then, no client can connect.';
  return h(
    'div',
    { class: 'field', 'data-key': path.join('.') },
    checkbox('Require an API key', isRequired, change, 'api-key'),
    isRequired && h('p', { class: 'hint' }, withCode(hint)),
  );
}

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
    const ofRoute = ['authorization_type', 'authorizer_id', 'authorizer_ids', 'authorization_scopes'].map((key) => [
      ...CONNECT,
      key,
    ]);
    form.swap({ name: chosen, paths: [...ofRoute, path] }, { name: next, defaults: newAuthorization(form, next) });
    tidyAuthorization(form);
    form.redraw();
  };
  const fields =
    chosen === 'JWT'
      ? [
          form.text('Issuer', [...jwt, 'issuer']),
          form.text('Audience', [...jwt, 'audience'], { convert: asList }),
          form.text('JWKS URL', [...jwt, 'jwks_uri'], {
            hint: "Required. The issuer's OpenID configuration lists it as `jwks_uri`.",
          }),
        ]
      : form.text('Authorizer function', [...path, 'authorizer_uri'], { placeholder: 'name, ARN or URL' });
  return step(
    'Authorizer',
    'Decides which clients may connect.',
    h(
      'div',
      { class: 'pair', 'data-key': path.join('.') },
      form.select('Authorization', [...CONNECT, 'authorization_type'], { options: AUTHORIZATIONS, chosen, change }),
      !!id && [fields, form.text('Identity source', [...path, 'identity_source'], { convert: asList })],
    ),
    apiKey(form),
  );
}

/** @param {Form} form */
function stageSettings(form) {
  const throttle = ['stages', form.draft.stage, 'default_route_settings'];
  const variables = ['stages', form.draft.stage, 'stage_variables'];
  const add = (/** @type {string} */ name) => {
    form.set([...variables, name], '');
    form.redraw();
    document.getElementById(idOf([...variables, name]))?.focus();
  };
  /** @type {(label: string, key: string, hint: string) => HTMLElement} */
  const limit = (label, key, hint) =>
    form.text(label, [...throttle, key], { placeholder: 'no limit', convert: asNumber, hint });
  return [
    h(
      'div',
      { class: 'pair', 'data-key': throttle.join('.') },
      limit('Throttling rate', 'throttling_rate_limit', 'Requests per second, for each route at each node.'),
      limit('Throttling burst', 'throttling_burst_limit', 'Requests at once. Set both values or neither.'),
    ),
    ...keysOf(form.get(...variables)).map((name) =>
      form.entry('Variable', [...variables, name], [form.text('Value', [...variables, name], { blank: '' })]),
    ),
    form.adder(variables, {
      label: 'Stage variable',
      action: 'Add variable',
      placeholder: 'its name',
      add,
      rule: VARIABLE_RULE,
    }),
  ];
}

/** @param {Form} form */
function stage(form) {
  const settings = h('div', { class: 'stack' }, stageSettings(form));
  const rename = (/** @type {string} */ text) => {
    changeStage(form.draft, text.trim());
    settings.replaceChildren(...stageSettings(form));
  };
  return step(
    'Stage',
    'Each stage has its own URL, limits and variables. Only this one changes. Use a variable in an integration as `${stageVariables.name}`.',
    h('div', { class: 'pair' }, labelled('Stage name', ['stage'], input(form.draft.stage, rename))),
    settings,
  );
}

/** @type {(form: Form, grants: DeploymentGrant[]) => HTMLElement[]} */
export const steps = (form, grants) => [
  details(form, grants),
  routes(form),
  integrations(form, grants),
  authorizer(form),
  stage(form),
];
