// The exports that all platforms share.

export type { ClientOptions, Consistency } from "./executor.js";
export {
  AtollError,
  ConnectionLost,
  MergeFailed,
  OutcomeUnknown,
  PreconditionFailed,
  Rejected,
  Unreachable,
} from "./errors.js";
export type { Json } from "./encoding.js";
export type {
  CallOptions,
  ListOptions,
  Namespace,
  RangeOptions,
  ScoreOptions,
  WatchOptions,
  WriteOptions,
} from "./namespace.js";
export type {
  Change,
  Checkpoint,
  CollectionSize,
  CollectionType,
  Entry,
  ListedKey,
  ObjectInfo,
  Read,
  RecordType,
  Register,
  ScoredMember,
  Sibling,
  ValueType,
  Versioned,
  WriteResult,
} from "./values.js";
export { Write } from "./write.js";
