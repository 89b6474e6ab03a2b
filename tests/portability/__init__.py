"""macOS and Windows, as far as Linux can imitate them."""
