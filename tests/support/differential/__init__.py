"""The generator and the oracle of the differential test for SQL tables. Nothing here imports the code under test.

``column_types`` lists the types and their awkward values, ``generator`` turns a seed into two schemas with their rows,
``databases`` creates them on real servers, and ``oracle`` reads them with plain ``SELECT`` statements.
"""
