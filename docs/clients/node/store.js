// The connection that the programs share.

import { readFileSync } from "node:fs";
import { InterceptingCall, status } from "@grpc/grpc-js";
import { Etcd3 } from "etcd3";

const { ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY, ETCDCTL_USER, ETCDCTL_PASSWORD } = process.env;
const read = (file) => file && readFileSync(file);

/**
 * While authentication is off, a login fails, and the client would then fail every call. This gives it a token that is
 * ignored for now. Once authentication is on, that token is invalid, and the client logs in again.
 */
const acceptAuthOff = (options, nextCall) =>
  new InterceptingCall(nextCall(options), {
    start: (metadata, listener, start) =>
      start(metadata, {
        onReceiveStatus(result, pass) {
          if (result.details !== "etcdserver: authentication is not enabled") return pass(result);
          listener.onReceiveMessage({ token: "none" });
          pass({ ...result, code: status.OK });
        },
      }),
  });

/** `user` is NAME:PASSWORD, or only the name if the password is given separately. */
function login(user, separatePassword) {
  const [username, ...rest] = separatePassword ? [user, separatePassword] : user.split(":");
  return { username, password: rest.join(":"), callOptions: { interceptors: [acceptAuthOff] } };
}

/** A client that goes on with another member. The variables are those of etcdctl. */
export const connect = () =>
  new Etcd3({
    hosts: (ETCDCTL_ENDPOINTS ?? "http://127.0.0.1:2379").split(","),
    credentials: ETCDCTL_CACERT && {
      rootCertificate: read(ETCDCTL_CACERT),
      certChain: read(ETCDCTL_CERT),
      privateKey: read(ETCDCTL_KEY),
    },
    auth: ETCDCTL_USER && login(ETCDCTL_USER, ETCDCTL_PASSWORD),
    // No circuit breaker: if its trial call needs a new login, as after a member's restart, that call waits for itself.
    faultHandling: { host: () => ({ execute: async (call) => call({}) }) },
    // Without a deadline, a call waits for ever on a member that does not answer.
    defaultCallOptions: ({ isStream }) => (isStream ? {} : { deadline: Date.now() + 3_000 }),
    // Without pings, a watch never learns that the member's machine is gone.
    grpcOptions: { "grpc.keepalive_time_ms": 10_000, "grpc.keepalive_timeout_ms": 5_000 },
  });
