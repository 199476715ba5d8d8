// @ts-check
// Joins what the served APIs, the deployments and the nodes say about each stage. A token may be allowed to read only some of them.

import { repeat } from './api.js';
import { call, ifDenied, shown } from './calls.js';
import { loadCluster } from './cluster.js';
import { listDeployments, stageOf } from './deployments.js';
import { refreshEndpoints } from './endpoints.js';

/** @import { ApiSummary, Cluster, DeployedApi, DeployedStage, Failure, NodeStatus, StageSummary } from './proto.js' */

/**
 * @typedef {object} Stage
 * @property {string} apiId
 * @property {string} name
 * @property {boolean} isFromFile
 * @property {boolean} lacksLeader Whether the cluster is known to have no leader.
 * @property {ApiSummary} [servedApi]
 * @property {StageSummary} [served] Absent if this node cannot serve the stage, or without the permission `inspect`.
 * @property {DeployedApi} [deployedApi]
 * @property {DeployedStage} [deployed]
 * @property {Problem[]} problems Also those of the whole API.
 * @property {Failure[]} failures On the list of all APIs, they are only loaded during an outage.
 */

/** @typedef {{ apiId: string, stage: string, kind: string, text: string, nodeIds: number[] }} Problem */

/**
 * @typedef {object} Overview
 * @property {Stage[]} stages
 * @property {Problem[]} problems
 * @property {Cluster} [cluster] Absent without the permission `inspect`.
 * @property {number[]} missingNodeIds The nodes that have not sent their counts.
 * @property {number[]} nodesWithoutFailures The nodes that have not sent their failures.
 * @property {boolean} hasDeployments False until they are loaded.
 */

/** To count requests, every node reads all its metrics. */
export const COUNTS_REFRESH_MS = 10_000;
/** The fields of `StageSummary` that count outcomes. */
export const KINDS = /** @type {const} */ (['handshakes', 'messages', 'posts', 'ends']);
/** Without a quorum, deployments cannot be listed. The rest is shown after this time. */
const DEPLOYMENTS_WAIT_MS = 1000;

/** @param {StageSummary} [served] */
export const isFailing = (served) => KINDS.some((kind) => served?.[kind]?.isFailing);

/**
 * Calls `draw` whenever there is news, until another view is shown.
 * @param {string} apiId Empty for all APIs.
 * @param {(overview: Overview) => void | Promise<void>} draw
 */
export function watchApis(apiId, draw) {
  /** @type {Awaited<ReturnType<typeof inspect>> | undefined} */
  let inspected;
  /** @type {DeployedApi[] | undefined} */
  let deployed;
  let onListed = () => {};
  const isListed = new Promise((resolve) => {
    onListed = () => resolve(undefined);
    setTimeout(resolve, DEPLOYMENTS_WAIT_MS);
  });
  const update = () => inspected && draw(join(inspected, deployed));
  const refresh = async () => {
    [inspected] = await Promise.all([inspect(apiId), isListed]);
    await update();
  };
  const revisions = () => deployed?.map(({ revision }) => revision).join();
  repeat(
    async () => {
      const before = revisions();
      deployed = (await listDeployments(apiId).catch(ifDenied({ apis: [] }))).apis;
      onListed();
      // A deployment changes the routes and the URLs.
      if (before !== undefined && before !== revisions()) await Promise.all([refreshEndpoints(), refresh()]);
      await update();
    },
    shown,
    apiId ? undefined : COUNTS_REFRESH_MS,
  );
  return repeat(refresh, shown, COUNTS_REFRESH_MS);
}

/**
 * Merges the equal problems of several nodes.
 * @param {NodeStatus[]} nodes
 */
export function problemsOf(nodes) {
  /** @type {Map<string, Problem>} */
  const problems = new Map();
  for (const { nodeId, deploymentProblems } of nodes) {
    for (const problem of deploymentProblems) {
      const key = JSON.stringify(problem);
      problems.set(key, { ...problem, nodeIds: [...(problems.get(key)?.nodeIds ?? []), nodeId] });
    }
  }
  return [...problems.values()];
}

/** @param {string} apiId */
async function inspect(apiId) {
  const inspected = await Promise.all([call('AdminService/ListApis'), loadCluster()]).catch(ifDenied(undefined));
  if (!inspected) return { served: [], failures: [], missingNodeIds: [], nodesWithoutFailures: [] };
  const [listed, cluster] = inspected;
  const served = listed.apis.filter((api) => !apiId || api.apiId === apiId);
  const needsFailures = served.some(({ stages }) => apiId || stages.some(isFailing));
  const { failures, missingNodeIds } = needsFailures
    ? await call('AdminService/ListFailures', { apiId })
    : { failures: [], missingNodeIds: [] };
  return { served, cluster, failures, missingNodeIds: listed.missingNodeIds, nodesWithoutFailures: missingNodeIds };
}

/** @type {(inspected: Awaited<ReturnType<typeof inspect>>, deployed?: DeployedApi[]) => Overview} */
const join = ({ served, cluster, failures, missingNodeIds, nodesWithoutFailures }, deployed) => {
  const nodes = cluster?.nodes ?? [];
  const problems = problemsOf(nodes);
  const apiIds = new Set([...served, ...(deployed ?? [])].map(({ apiId }) => apiId));
  const stages = [...apiIds].sort().flatMap((apiId) => {
    const servedApi = served.find((api) => api.apiId === apiId);
    const deployedApi = deployed?.find((api) => api.apiId === apiId);
    const hasFile =
      servedApi !== undefined &&
      (deployedApi?.isHiddenByFile ?? nodes.some((node) => node.apiDigests[apiId] === servedApi.digest));
    const ofApi = [
      ...problems.filter((own) => own.apiId === apiId && own.kind !== 'missing'),
      ...(hasFile ? otherDefinitions(servedApi, nodes) : []),
    ];
    const names = new Set([...(servedApi?.stages ?? []), ...(deployedApi?.stages ?? [])].map(({ name }) => name));
    return [...names].sort().map((name) => ({
      apiId,
      name,
      isFromFile: hasFile && stageOf(servedApi, name) !== undefined,
      lacksLeader: cluster !== undefined && cluster.leaderNodeId === undefined,
      servedApi,
      served: stageOf(servedApi, name),
      deployedApi,
      deployed: stageOf(deployedApi, name),
      problems: ofApi.filter(({ stage }) => !stage || stage === name),
      failures: failures.filter((failure) => failure.apiId === apiId && failure.stage === name),
    }));
  });
  return { stages, problems, cluster, missingNodeIds, nodesWithoutFailures, hasDeployments: deployed !== undefined };
};

/**
 * Unreachable nodes have no digest.
 * @type {(api: ApiSummary, nodes: NodeStatus[]) => Problem[]}
 */
const otherDefinitions = ({ apiId, digest }, nodes) =>
  nodes
    .filter((node) => node.definitionsDigest && node.apiDigests[apiId] !== digest)
    .map(({ nodeId, apiDigests }) => ({
      apiId,
      stage: '',
      kind: 'differs',
      text: `the definition of this API ${apiDigests[apiId] ? 'differs' : 'is missing'}`,
      nodeIds: [nodeId],
    }));
