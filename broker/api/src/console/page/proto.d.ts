// Generated from the .proto files: UPDATE=1 .ci/test docs,cli reference

export interface Methods {
  'AdminService/GetCluster': { request: GetClusterRequest; response: GetClusterResponse };
  'AdminService/DrainNode': { request: DrainNodeRequest; response: DrainNodeResponse };
  'AdminService/RemoveNode': { request: RemoveNodeRequest; response: RemoveNodeResponse };
  'AdminService/Tail': { request: TailRequest; response: TailResponse };
  'AdminService/ListFailures': { request: ListFailuresRequest; response: ListFailuresResponse };
  'AdminService/ListGroups': { request: ListGroupsRequest; response: ListGroupsResponse };
  'AdminService/CreateClientToken': { request: CreateClientTokenRequest; response: CreateClientTokenResponse };
  'AdminService/ListBusiest': { request: ListBusiestRequest; response: ListBusiestResponse };
  'AdminService/ListApis': { request: ListApisRequest; response: ListApisResponse };
  'AdminService/GetTraffic': { request: GetTrafficRequest; response: GetTrafficResponse };
  'AdminService/GetDiagnostics': { request: GetDiagnosticsRequest; response: GetDiagnosticsResponse };
  'BanService/RevokeTokens': { request: RevokeTokensRequest; response: RevokeTokensResponse };
  'BanService/BlockClients': { request: BlockClientsRequest; response: BlockClientsResponse };
  'BanService/ListBans': { request: ListBansRequest; response: ListBansResponse };
  'BanService/LiftBan': { request: LiftBanRequest; response: LiftBanResponse };
  'ConnectionService/PostToConnection': { request: PostToConnectionRequest; response: PostToConnectionResponse };
  'ConnectionService/ListConnections': { request: ListConnectionsRequest; response: ListConnectionsResponse };
  'ConnectionService/GetConnection': { request: GetConnectionRequest; response: GetConnectionResponse };
  'ConnectionService/DeleteConnection': { request: DeleteConnectionRequest; response: DeleteConnectionResponse };
  'DeploymentService/Deploy': { request: DeployRequest; response: DeployResponse };
  'DeploymentService/GetDeployment': { request: GetDeploymentRequest; response: GetDeploymentResponse };
  'DeploymentService/ListDeployments': { request: ListDeploymentsRequest; response: ListDeploymentsResponse };
  'DeploymentService/RemoveStage': { request: RemoveStageRequest; response: RemoveStageResponse };
  'DeploymentService/RestoreBans': { request: RestoreBansRequest; response: RestoreBansResponse };
  'DeploymentService/ExportDeployments': { request: ExportDeploymentsRequest; response: ExportDeploymentsResponse };
  'GroupService/Publish': { request: PublishRequest; response: PublishResponse };
  'GroupService/PublishBatch': { request: PublishBatchRequest; response: PublishBatchResponse };
  'GroupService/AddToGroups': { request: AddToGroupsRequest; response: AddToGroupsResponse };
  'GroupService/RemoveFromGroups': { request: RemoveFromGroupsRequest; response: RemoveFromGroupsResponse };
  'GroupService/SetTags': { request: SetTagsRequest; response: SetTagsResponse };
  'GroupService/CloseConnections': { request: CloseConnectionsRequest; response: CloseConnectionsResponse };
  'GroupService/CountConnections': { request: CountConnectionsRequest; response: CountConnectionsResponse };
  'GroupService/ListMembers': { request: ListMembersRequest; response: ListMembersResponse };
  'GroupService/WatchMembers': { request: WatchMembersRequest; response: WatchMembersResponse };
  'GroupService/ReadHistory': { request: ReadHistoryRequest; response: ReadHistoryResponse };
  'GroupService/ReadValues': { request: ReadValuesRequest; response: ReadValuesResponse };
  'GroupService/DeleteHistory': { request: DeleteHistoryRequest; response: DeleteHistoryResponse };
}

export interface GetClusterRequest {
}

export interface GetClusterResponse {
  cluster?: Cluster;
}

export interface Cluster {
  clusterId: string;
  name: string;
  askedNodeId: number;
  leaderNodeId?: number;
  term: number;
  connections: number;
  orphans: number;
  members: RaftMember[];
  runs: Run[];
  nodes: NodeStatus[];
  cellId?: number;
}

export interface RaftMember {
  raftId: number;
  nodeId: number;
  address: string;
  isVoter: boolean;
}

export interface Run {
  nodeId: number;
  incarnation: number;
  state: NodeState;
  connections: number;
  address: string;
}

export interface NodeStatus {
  nodeId: number;
  address: string;
  state: NodeState;
  isReady: boolean;
  notReadyBecause: string;
  incarnation: number;
  raftId: number;
  term: number;
  leaderNodeId?: number;
  isLeading: boolean;
  appliedIndex?: number;
  committedIndex?: number;
  lag?: number;
  lastLogIndex?: number;
  purgedIndex?: number;
  snapshotIndex?: number;
  connections: number;
  disconnectsUnderWay: number;
  software: string;
  protocolVersionMin: number;
  protocolVersionMax: number;
  uptimeMs: number;
  drain?: Drain;
  messagesReceived: number;
  messagesSent: number;
  isOverloaded: boolean;
  recentMessages: MessageCounts[];
  definitionsDigest: string;
  definitionsLoadedAtMs: number;
  definitionsError: string;
  apiDigests: Record<string, string>;
  certificates: CertificateStatus[];
  cellId?: number;
  cellLinks: CellLink[];
  definingFiles: Record<string, string>;
  outdatedApiIds: string[];
  deploymentsDigest: string;
  deploymentProblems: DeploymentProblem[];
  protocolVersion?: number;
  protocolVersionHeld?: number;
  departures: Departure[];
}

export interface Departure {
  nodeId: number;
  incarnation: number;
  atMs: number;
  wasDrained: boolean;
}

export interface DeploymentProblem {
  apiId: string;
  stage: string;
  kind: string;
  text: string;
}

export interface CellLink {
  cellId: number;
  url: string;
  state: CellLinkState;
  error: string;
  sinceMs: number;
  roundTripUs?: number;
  waitingCalls: number;
  clusterId: string;
  nodeId: number;
  software: string;
  definitionsDigest: string;
  isAbsent: boolean;
}

export interface CertificateStatus {
  section: string;
  expiresAtS: number;
  error: string;
}

export interface MessageCounts {
  received: number;
  sent: number;
}

export interface Drain {
  phase: DrainPhase;
  connectionsLeft: number;
  disconnectsLeft: number;
  endsWithinMs: number;
}

export interface DrainNodeRequest {
  nodeId?: number;
  force: boolean;
}

export interface DrainNodeResponse {
}

export interface RemoveNodeRequest {
  nodeId?: number;
}

export interface RemoveNodeResponse {
}

export interface ListFailuresRequest {
  apiId: string;
  stage: string;
  route: string;
  text: string;
}

export interface ListFailuresResponse {
  failures: Failure[];
  missingNodeIds: number[];
}

export interface Failure {
  apiId: string;
  stage: string;
  route?: string;
  integrationId: string;
  reason: FailureReason;
  status: number;
  count: number;
  firstAtMs: number;
  requests: FailedRequest[];
  recentCount: number;
}

export interface FailedRequest {
  atMs: number;
  nodeId: number;
  connectionId: string;
  requestId: string;
  durationMs?: number;
  error: string;
}

export interface ListGroupsRequest {
  apiId: string;
  stage: string;
  prefix: string;
  pageToken: string;
}

export interface ListGroupsResponse {
  groups: Group[];
  nextPageToken: string;
  missingNodeIds: number[];
}

export interface Group {
  name: string;
  connections: number;
  history?: HistorySize;
}

export interface HistorySize {
  messages: number;
  bytes: number;
  hasEnded: boolean;
}

export interface CreateClientTokenRequest {
  apiId: string;
  userId: string;
  groups: string[];
  roles: string[];
  minutes: number;
}

export interface CreateClientTokenResponse {
  token: string;
}

export interface ListBusiestRequest {
  kind: BusiestKind;
  order: BusiestOrder;
  apiId: string;
  stage: string;
  count: number;
}

export interface ListBusiestResponse {
  rows: Busy[];
  missingNodeIds: number[];
}

export interface Busy {
  apiId: string;
  stage: string;
  connectionId: string;
  userId: string;
  address: string;
  group: string;
  messagesReceivedPerS: number;
  bytesReceivedPerS: number;
  messagesSentPerS: number;
  bytesSentPerS: number;
  backlogBytes: number;
  connections: number;
  handshakesPerS: number;
}

export interface ListApisRequest {
}

export interface ListApisResponse {
  apis: ApiSummary[];
  missingNodeIds: number[];
}

export interface ApiSummary {
  apiId: string;
  digest: string;
  routeSelectionExpression: string;
  stages: StageSummary[];
}

export interface StageSummary {
  name: string;
  urls: string[];
  clients: string[];
  authorizers: string[];
  routes: RouteSummary[];
  connections: number;
  handshakes?: ClientHealth;
  messages?: ClientHealth;
  unroutedMessages: number;
  posts?: ClientHealth;
  ends?: ClientHealth;
  stopped: Activity[];
}

export interface ClientHealth {
  served: number;
  rejected: number;
  failed: number;
  isFailing: boolean;
}

export interface RouteSummary {
  key: string;
  integrationId: string;
  integrationType: string;
  integrationUri: string;
  isTwoWay: boolean;
  requests: number;
  failures: number;
  latencyMs?: number;
}

export interface GetTrafficRequest {
  apiId: string;
}

export interface GetTrafficResponse {
  stages: StageTraffic[];
  missingNodeIds: number[];
  intervalS: number;
  durationBoundsS: number[];
}

export interface StageTraffic {
  name: string;
  points: TrafficPoint[];
  details: TrafficDetails[];
}

export interface TrafficDetails {
  endMs: number;
  ends: Record<string, number>;
  posts: Record<string, number>;
  callsByDuration: number[];
}

export interface TrafficPoint {
  endMs: number;
  connections: number;
  handshakes: number;
  messagesReceived: number;
  messagesSent: number;
  errors: number;
  calls: number;
  callsS: number;
}

export interface GetDiagnosticsRequest {
  nodeId: number;
}

export interface GetDiagnosticsResponse {
  files: Record<string, string>;
  nowMs: number;
}

export interface TailRequest {
  connectionId: string;
  payloads: boolean;
}

export interface TailResponse {
  atMs: number;
  lost: number;
  event: TailEvent;
  bytes: number;
  isBinary: boolean;
  payload: string;
  route?: string;
  status: number;
  error: string;
  latencyUs: number;
  closeCode: number;
  closeReason: string;
  cause: string;
}

export type NodeState =
  | 'NODE_STATE_UNSPECIFIED'
  | 'NODE_STATE_JOINING'
  | 'NODE_STATE_SERVING'
  | 'NODE_STATE_FENCED'
  | 'NODE_STATE_DRAINING'
  | 'NODE_STATE_GONE'
  | 'NODE_STATE_UNREACHABLE'
  | 'NODE_STATE_PAUSED';

export type CellLinkState =
  | 'CELL_LINK_STATE_UNSPECIFIED'
  | 'CELL_LINK_STATE_CONNECTING'
  | 'CELL_LINK_STATE_UP'
  | 'CELL_LINK_STATE_DOWN'
  | 'CELL_LINK_STATE_RETIRED';

export type DrainPhase =
  | 'DRAIN_PHASE_UNSPECIFIED'
  | 'DRAIN_PHASE_ANNOUNCED'
  | 'DRAIN_PHASE_CLOSING'
  | 'DRAIN_PHASE_SETTLING'
  | 'DRAIN_PHASE_LEAVING';

export type FailureReason =
  | 'FAILURE_REASON_UNSPECIFIED'
  | 'FAILURE_REASON_ERROR_STATUS'
  | 'FAILURE_REASON_TIMED_OUT'
  | 'FAILURE_REASON_UNREACHABLE'
  | 'FAILURE_REASON_INTERRUPTED'
  | 'FAILURE_REASON_FUNCTION_ERROR'
  | 'FAILURE_REASON_INVALID_RESPONSE'
  | 'FAILURE_REASON_QUEUE_FULL'
  | 'FAILURE_REASON_NOT_MAPPED'
  | 'FAILURE_REASON_AUTHORIZER'
  | 'FAILURE_REASON_GIVEN_UP'
  | 'FAILURE_REASON_NO_ROUTE'
  | 'FAILURE_REASON_INVALID_MESSAGE'
  | 'FAILURE_REASON_THROTTLED'
  | 'FAILURE_REASON_UNKNOWN_STAGE'
  | 'FAILURE_REASON_CREDENTIALS'
  | 'FAILURE_REASON_INVALID_PARAMETER'
  | 'FAILURE_REASON_WARNING'
  | 'FAILURE_REASON_REJECTED'
  | 'FAILURE_REASON_SLOW'
  | 'FAILURE_REASON_CALLER_CREDENTIALS'
  | 'FAILURE_REASON_CALLER_PERMISSION'
  | 'FAILURE_REASON_BANNED'
  | 'FAILURE_REASON_TOO_MANY_BANS'
  | 'FAILURE_REASON_CELL_UNREACHABLE'
  | 'FAILURE_REASON_DROPPED'
  | 'FAILURE_REASON_INVALID_HANDSHAKE'
  | 'FAILURE_REASON_UNAVAILABLE'
  | 'FAILURE_REASON_CLOSED'
  | 'FAILURE_REASON_POST_FAILED'
  | 'FAILURE_REASON_DISCARDED'
  | 'FAILURE_REASON_USER_LIMIT'
  | 'FAILURE_REASON_TLS_CERTIFICATE'
  | 'FAILURE_REASON_TLS_HANDSHAKE';

export type BusiestKind =
  | 'BUSIEST_KIND_UNSPECIFIED'
  | 'BUSIEST_KIND_CONNECTIONS'
  | 'BUSIEST_KIND_USERS'
  | 'BUSIEST_KIND_ADDRESSES'
  | 'BUSIEST_KIND_GROUPS';

export type BusiestOrder =
  | 'BUSIEST_ORDER_UNSPECIFIED'
  | 'BUSIEST_ORDER_MESSAGES'
  | 'BUSIEST_ORDER_BYTES'
  | 'BUSIEST_ORDER_BACKLOG';

export type Activity =
  | 'ACTIVITY_UNSPECIFIED'
  | 'ACTIVITY_CONNECTIONS'
  | 'ACTIVITY_HANDSHAKES'
  | 'ACTIVITY_DELIVERIES';

export type TailEvent =
  | 'TAIL_EVENT_UNSPECIFIED'
  | 'TAIL_EVENT_BEGAN'
  | 'TAIL_EVENT_RECEIVED'
  | 'TAIL_EVENT_HANDLED'
  | 'TAIL_EVENT_SENT'
  | 'TAIL_EVENT_REFUSED'
  | 'TAIL_EVENT_PING_RECEIVED'
  | 'TAIL_EVENT_PONG_RECEIVED'
  | 'TAIL_EVENT_PING_SENT'
  | 'TAIL_EVENT_CLOSE_RECEIVED'
  | 'TAIL_EVENT_CLOSE_SENT'
  | 'TAIL_EVENT_ENDED'
  | 'TAIL_EVENT_SUSPENDED'
  | 'TAIL_EVENT_RECOVERED';

export interface RevokeTokensRequest {
  apiId: string;
  stage: string;
  userId: string;
  durationS?: number;
  untilS?: number;
  issuedBeforeS: number;
  closeCode: number;
  closeReason: string;
  note: string;
  cell?: number;
}

export interface RevokeTokensResponse {
  closed: number;
}

export interface BlockClientsRequest {
  apiId: string;
  stage: string;
  userId?: string;
  address?: string;
  durationS?: number;
  untilS?: number;
  closeCode: number;
  closeReason: string;
  note: string;
  cell?: number;
}

export interface BlockClientsResponse {
  closed: number;
}

export interface ListBansRequest {
  apiId: string;
  stage: string;
  pageToken: string;
}

export interface ListBansResponse {
  bans: Ban[];
  nextPageToken: string;
}

export interface Ban {
  revokedUserId?: string;
  blockedUserId?: string;
  blockedAddress?: string;
  untilS?: number;
  issuedBeforeS: number;
  madeAtS: number;
  madeBy: string;
  note: string;
  apiId: string;
  stage: string;
}

export interface LiftBanRequest {
  apiId: string;
  stage: string;
  revokedUserId?: string;
  blockedUserId?: string;
  blockedAddress?: string;
}

export interface LiftBanResponse {
  existed: boolean;
}

export interface PostToConnectionRequest {
  connectionId: string;
  text?: string;
  binary?: string;
  waitFor: WaitFor;
  idempotencyKey: string;
}

export interface PostToConnectionResponse {
}

export interface PostToConnectionsRequest {
  sequence: number;
  post?: PostToConnectionRequest;
}

export interface PostToConnectionsResponse {
  sequence: number;
  code: number;
  reason: string;
  message: string;
}

export interface GetConnectionRequest {
  connectionId: string;
}

export interface GetConnectionResponse {
  connection?: Connection;
}

export interface Connection {
  connectionId: string;
  apiId: string;
  stage: string;
  connectedAtMs: number;
  lastActiveAtMs: number;
  sourceIp: string;
  userAgent: string;
  nodeId: number;
  userId?: string;
  groups: string[];
  session?: Session;
  behindMs?: number;
  claimsJson: string;
  roles: string[];
  hasEnded?: boolean;
}

export interface Session {
  awayMs?: number;
  unacknowledgedMessages: number;
  standbyNodeId?: number;
}

export interface DeleteConnectionRequest {
  connectionId: string;
  closeCode: number;
  closeReason: string;
}

export interface DeleteConnectionResponse {
}

export interface ListConnectionsRequest {
  pageSize: number;
  pageToken: string;
  apiId: string;
  stage: string;
  nodeId?: number;
  connectedAfterMs?: number;
  connectedBeforeMs?: number;
  sourceIp: string;
  linearizable: boolean;
  markEnded: boolean;
}

export interface ListConnectionsResponse {
  connections: Connection[];
  nextPageToken: string;
  unreachedCells?: number;
}

export type WaitFor =
  | 'WAIT_FOR_UNSPECIFIED'
  | 'WAIT_FOR_ACCEPTED'
  | 'WAIT_FOR_WRITTEN'
  | 'WAIT_FOR_ANSWERED';

export interface DeployRequest {
  apiId: string;
  document?: string;
  deployment?: number;
  stages: string[];
  note: string;
  expectedRevision: string;
  requestId: string;
  dryRun: boolean;
  force: boolean;
  behindFile: boolean;
  restore?: RestoredStage;
  promotedFrom: string;
}

export interface RestoredStage {
  deployments: RestoredDeployment[];
  history: StageChange[];
  isFirst?: boolean;
  keepPlaceholder: boolean;
}

export interface RestoredDeployment {
  number: number;
  author: string;
  atMs: number;
  note: string;
  document: string;
}

export interface RestoreBansRequest {
  bans: Ban[];
}

export interface RestoreBansResponse {
}

export interface DeployResponse {
  deployment: number;
  revision: string;
  nodes: number;
  differences: Difference[];
  warnings: string[];
  needsForce: string[];
  restoredDeployments: number[];
}

export interface Difference {
  stage: string;
  key: string;
  before: string;
  after: string;
}

export interface GetDeploymentRequest {
  apiId: string;
  deployment: number;
}

export interface GetDeploymentResponse {
  document: string;
  maskedDocument: string;
  file: string;
}

export interface ListDeploymentsRequest {
  apiId: string;
}

export interface ListDeploymentsResponse {
  apis: DeployedApi[];
  absentRevision: string;
  grants: DeploymentGrant[];
  clusterName: string;
  generation?: number;
  mayRestore?: boolean;
}

export interface DeployedApi {
  apiId: string;
  revision: string;
  stages: DeployedStage[];
  deployments: Deployment[];
  isHiddenByFile: boolean;
  mayDeploy: boolean;
}

export interface DeployedStage {
  name: string;
  deployment: number;
  previousDeployment: number;
  isClosing: boolean;
  history: StageChange[];
  digest: string;
  isRestoring: boolean;
}

export interface StageChange {
  deployment: number;
  author: string;
  atMs: number;
  note: string;
}

export interface Deployment {
  number: number;
  author: string;
  atMs: number;
  note: string;
  digest: string;
}

export interface DeploymentGrant {
  apis: string;
  backends: string[];
  functions: string[];
  awsServices: string[];
  hasSecretsFolder: boolean;
}

export interface RemoveStageRequest {
  apiId: string;
  stage: string;
  expectedRevision: string;
}

export interface RemoveStageResponse {
  closed: number;
  isApiRemoved: boolean;
}

export interface ExportDeploymentsRequest {
  stale: boolean;
}

export interface ExportDeploymentsResponse {
  chunk: string;
}

export interface Audience {
  apiId: string;
  stage: string;
  group?: string;
  userId?: string;
  connectionId?: string;
  exceptConnectionIds: string[];
  filter: string;
}

export interface Reached {
  accepted: number;
  rejected: number;
  unknownNodes: number;
  repeated: boolean;
  unreachedCells?: number;
  absentCells?: number;
}

export interface PublishRequest {
  audience?: Audience;
  text?: string;
  binary?: string;
  waitFor: WaitFor;
  ttlS: number;
  json?: string;
  idempotencyKey: string;
  waitMaxMs: number;
  ends: boolean;
  event: string;
  key: string;
  removes: boolean;
  transient: boolean;
  version: number;
  writer: string;
  arrivalWaitMs: number;
}

export interface PublishResponse {
  reached?: Reached;
  position: string;
  outdated: boolean;
  arrived: boolean;
}

export interface PublishManyRequest {
  sequence: number;
  publish?: PublishRequest;
}

export interface PublishManyResponse {
  sequence: number;
  code: number;
  reason: string;
  message: string;
  reached?: Reached;
  position: string;
  outdated: boolean;
  arrived: boolean;
}

export interface PublishBatchRequest {
  publishes: PublishRequest[];
}

export interface PublishBatchResponse {
  results: PublishManyResponse[];
}

export interface AddToGroupsRequest {
  audience?: Audience;
  groups: string[];
  historyAfter: string[];
  historyLast?: number;
}

export interface AddToGroupsResponse {
  reached?: Reached;
}

export interface RemoveFromGroupsRequest {
  audience?: Audience;
  groups: string[];
}

export interface RemoveFromGroupsResponse {
  reached?: Reached;
}

export interface SetTagsRequest {
  audience?: Audience;
  tags: Record<string, string>;
}

export interface SetTagsResponse {
  reached?: Reached;
}

export interface CloseConnectionsRequest {
  audience?: Audience;
  closeCode: number;
  closeReason: string;
}

export interface CloseConnectionsResponse {
  reached?: Reached;
}

export interface CountConnectionsRequest {
  audience?: Audience;
}

export interface CountConnectionsResponse {
  connections: number;
  unknownNodes: number;
  unreachedCells?: number;
  absentCells?: number;
}

export interface ListMembersRequest {
  audience?: Audience;
  pageSize: number;
  pageToken: string;
}

export interface ListMembersResponse {
  members: Member[];
  nextPageToken: string;
  unknownNodes: number;
  unreachedCells?: number;
  absentCells?: number;
}

export interface WatchMembersRequest {
  audience?: Audience;
}

export interface WatchMembersResponse {
  members?: MemberList;
  joined?: Member;
  left?: Member;
}

export interface MemberList {
  members: Member[];
  hasMore: boolean;
  unreachedCells?: number;
}

export interface Member {
  connectionId: string;
  userId?: string;
}

export interface ReadHistoryRequest {
  audience?: Audience;
  after?: string;
  last?: number;
  pageSize: number;
  cell?: number;
}

export interface ReadHistoryResponse {
  messages: HistoryMessage[];
  position: string;
  hasMore: boolean;
  hasEnded: boolean;
}

export interface HistoryMessage {
  position: string;
  text?: string;
  binary?: string;
  json?: string;
  fromUserId?: string;
  event: string;
}

export interface ReadValuesRequest {
  audience?: Audience;
  pageSize: number;
  pageToken: string;
}

export interface ReadValuesResponse {
  values: KeyedValue[];
  nextPageToken: string;
  epoch: string;
}

export interface KeyedValue {
  key: string;
  text?: string;
  binary?: string;
  json?: string;
  event: string;
  version: number;
}

export interface DeleteHistoryRequest {
  audience?: Audience;
}

export interface DeleteHistoryResponse {
  repeated: boolean;
  unreachedCells?: number;
}
