"""
Values of a declared type: which types are allowed in the state, how they are described, and how they are encoded.

| modules | job |
|---|---|
| `records`, `models`, `objects`, `texts` | take apart and rebuild each family of classes |
| `plain_fields`, `generics` | find a plain class's fields, and a generic class's type arguments |
| `class_names`, `own_modules` | decide which classes a snapshot may name |
| `encoding` | encodes a value of a known type with msgspec |
| `forms`, `stand_ins` | give msgspec a substitute for each type that it would mishandle |
| `openers`, `builders` | convert a value to its substitute, and back |
| `rules`, `checks`, `validation` | run pydantic's constraints and validators before a call enters the log |
| `types`, `shapes`, `meanings` | describe a type as plain data, so that versions can be compared |
| `refusals`, `substitutes` | explain why a type is refused, and what to use instead |
"""
