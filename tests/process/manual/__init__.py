"""The README, the manual and the examples do what they say."""
