key_prefix "vault/" { policy = "write" }
service "vault" { policy = "write" }
session_prefix "" { policy = "write" }
agent_prefix "" { policy = "read" }
