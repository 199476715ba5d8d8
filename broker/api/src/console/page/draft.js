// @ts-check
// The changes to an API that are not deployed yet. They may contain secrets, so they stay in this tab, like the token.

import { settingsOf, stageOf } from './deployments.js';
import { copy, format, parse } from './settings.js';

/** @typedef {Record<string, any>} Answer A message of the API, as JSON. */
/** @typedef {import('./settings.js').Settings} Settings */

/**
 * @typedef {object} Draft
 * @property {string} key Its place in the tab's storage.
 * @property {string} apiId
 * @property {string} stage The stage to deploy to.
 * @property {Settings} settings
 * @property {string} [invalidText] The text of the settings, while it is not a JSON object.
 * @property {{ stage: string, revision: string, settings: Settings }} [base] What the user began to edit. A new API has none.
 */

/** @type {(apiId: string, stage: string) => string} */
const keyOf = (apiId, stage) => `draft ${apiId}/${stage}`;

/**
 * Both names are empty for a new API.
 * @type {(apiId: string, stage: string) => Draft | null}
 */
export const savedDraft = (apiId, stage) => parse(sessionStorage.getItem(keyOf(apiId, stage)) ?? 'null');

/** @param {Draft} draft */
export const save = (draft) => sessionStorage.setItem(draft.key, format(draft));

/** @param {Draft} draft */
export const discard = (draft) => sessionStorage.removeItem(draft.key);

/** @param {Answer[]} grants */
export function allowedIntegration(grants) {
  if (grants.some(({ functions }) => functions.length)) return { integration_type: 'AWS_PROXY' };
  if (grants.some(({ backends }) => backends.length)) return { integration_type: 'HTTP_EVENT' };
  return { integration_type: 'MOCK', mock_response: { echo: true } };
}

/** @type {(grants: Answer[]) => Draft} */
export const newDraft = (grants) => copy({
  key: keyOf('', ''),
  apiId: '',
  stage: 'dev',
  settings: {
    route_selection_expression: '$request.body.action',
    routes: {},
    integrations: { backend: allowedIntegration(grants) },
    stages: { dev: { clients: ['plain'] }, prod: { clients: ['plain'] } },
  },
});

/** @type {(api: Answer | undefined, stage: string) => Promise<Draft>} */
export const draftOf = async (api, stage) => {
  const live = stageOf(api, stage);
  if (!api || !live) throw new Error('this stage has no deployment. To change an API from a file, edit the file');
  const { apiId, revision } = api;
  const settings = await settingsOf(apiId, live.deployment);
  return copy({ key: keyOf(apiId, stage), apiId, stage, settings, base: { stage, revision, settings } });
};
