"""`mlscale interlock bench`: accuracy and predicted throughput of each training strategy."""
