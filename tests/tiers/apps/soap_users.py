"""Creates the table in which the example lookup service checks passwords. Usage: soap_users.py DATABASE NAME...

Each user's password is its name.
"""

import hashlib
import os
import sqlite3
import sys
from contextlib import closing

# A realistic number would slow down the hundreds of probes in a test.
ITERATIONS = 100

with closing(sqlite3.connect(sys.argv[1])) as database, database:
    database.execute("CREATE TABLE users (name, salt, iterations, password_hash)")
    for name in sys.argv[2:]:
        salt = os.urandom(16)
        password_hash = hashlib.pbkdf2_hmac("sha256", name.encode(), salt, ITERATIONS)
        database.execute("INSERT INTO users VALUES (?, ?, ?, ?)", [name, salt, ITERATIONS, password_hash])
