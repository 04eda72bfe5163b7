"""The boundary to Gymnasium environments: loading, flattening, validation and trust."""
