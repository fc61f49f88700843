//! Shorthands for calling a gRPC method.

/// Creates a gRPC stub with a higher response limit; the default is far below etcd's.
macro_rules! stub {
    ($service:ident, $channel:expr, $limit:expr) => {
        $service::new($channel).max_decoding_message_size($limit)
    };
}
pub(crate) use stub;

/// Sends a request to any of the client's endpoints, within the command timeout or the given deadline.
///
/// `rpc!(client, Repeat::Yes, KvClient.range, request)` awaits the response, and gives a `Result<_, Fault>`.
macro_rules! rpc {
    ($client:ident, by $deadline:expr, $repeat:expr, $service:ident.$method:ident, $request:expr) => {{
        let limit = $client.config.max_recv;
        $client
            .call($repeat, $deadline, $request, async |channel, request| {
                $crate::client::stub!($service, channel, limit).$method(request).await
            })
            .await
    }};
    ($client:expr, $repeat:expr, $service:ident.$method:ident, $request:expr) => {{
        let client = &mut $client;
        let deadline = client.deadline();
        $crate::client::rpc!(client, by deadline, $repeat, $service.$method, $request)
    }};
}
pub(crate) use rpc;
