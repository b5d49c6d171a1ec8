/** The kvdb client, for web pages and Node. `kvdb-client/node` adds what only Node can do. */

export { Client, connect } from "./client.js";
export { ConditionFailed, KvdbError, MaybeWritten, type Outcome } from "./errors.js";

export type { CallOptions, Cancellable, ChangeOptions, ReadOptions, WriteOptions } from "./call.js";
export type { FileVersion, GetFileOptions, WritePiece } from "./download.js";
export type { FileInfo, RemovedFile, UnfinishedUpload } from "./files.js";
export type {
  IssuedTicket,
  Shared,
  ShareOptions,
  SubscribeOptions,
  Subscriber,
  Subscription,
  WaitOptions,
} from "./groups.js";
export type { UpdateOptions } from "./keys.js";
export type { ConflictsOptions, Listing, ListOptions } from "./listing.js";
export type { LocalMap, LocalMapOptions } from "./local-map.js";
export type { Locate } from "./locator.js";
export type { Conditions, Entry, Op, PutConditions, Value, Written } from "./model.js";
export type { Backlog } from "./sync.js";
export type { ConnectOptions } from "./transport.js";
export type { LostValue, TrashOptions, Undone, UndoOptions } from "./trash.js";
export type { FileSource, PutFileOptions, Sliceable, Uploaded } from "./upload.js";
export type { Watch, WatchEvent, WatchOptions } from "./watch.js";
