/** The connections to a cluster's members. Any number of calls of {@link lead} can share one client. */
export interface Client {
  /** Closes the connections. A `lead` that still runs stops its work, and its lock stays until the lease expires. */
  close(): void;
}

/** One period of holding a lock. */
export interface Term {
  /** The key by which this process holds the lock. */
  readonly key: string;
  /** The ID of the key's lease, in decimal. */
  readonly lease: string;
  /** The fencing token, in decimal: the revision that created the key. Compare tokens as `BigInt`. */
  readonly token: string;
  /** Is aborted when the work must stop. The work then has 2 s to end. */
  readonly signal: AbortSignal;
}

/**
 * Returns a client, which connects at its first call. Throws if a variable or a file is invalid.
 *
 * @param variables Replaces `process.env` as the source of `ETCDCTL_ENDPOINTS`, `ETCDCTL_USER`, `ETCDCTL_PASSWORD`,
 * `ETCDCTL_CACERT`, `ETCDCTL_CERT` and `ETCDCTL_KEY`.
 */
export function connect(variables?: Readonly<Record<string, string | undefined>>): Client;

/**
 * Runs `work` whenever this process holds the lock `name`, and stands by again after a loss.
 *
 * Ends when `stop` is aborted, or when `work` returns or throws although its signal was not aborted. Throws if a key
 * that is not a lock key blocks the lock. Prints other failures to the standard error, and tries again.
 *
 * @param value What others see of this candidate, such as its address.
 * @param stop Aborts the term's signal. The lock is kept until the work has ended.
 */
export function lead(
  client: Client,
  name: string,
  value: string,
  work: (term: Term) => Promise<unknown>,
  stop?: AbortSignal,
): Promise<void>;
