-- The output of `alembic upgrade head --sql`, from Alembic 1.20. The second revision uses batch mode.
CREATE TABLE alembic_version (
    version_num VARCHAR(32) NOT NULL,
    CONSTRAINT alembic_version_pkc PRIMARY KEY (version_num)
);
-- Running upgrade  -> a1
CREATE TABLE users (
    id INTEGER NOT NULL,
    name VARCHAR(50),
    active BOOLEAN DEFAULT 1,
    PRIMARY KEY (id)
);
CREATE TABLE posts (
    id INTEGER NOT NULL,
    user_id INTEGER,
    PRIMARY KEY (id),
    FOREIGN KEY(user_id) REFERENCES users (id) ON DELETE CASCADE
);
INSERT INTO users (id, name) VALUES (1, 'o''x :y 5%');
INSERT INTO posts VALUES (1, 1);
INSERT INTO alembic_version (version_num) VALUES ('a1') RETURNING version_num;
-- Running upgrade a1 -> b2
UPDATE users SET name = '' WHERE name IS NULL;
CREATE TABLE _alembic_tmp_users (
    id INTEGER NOT NULL,
    name VARCHAR(50) NOT NULL,
    PRIMARY KEY (id),
    CONSTRAINT uq UNIQUE (name)
);
INSERT INTO _alembic_tmp_users (id, name) SELECT users.id, users.name
FROM users;
DROP TABLE users;
ALTER TABLE _alembic_tmp_users RENAME TO users;
CREATE INDEX ix ON users (name);
ALTER TABLE posts ADD COLUMN title TEXT;
UPDATE alembic_version SET version_num='b2' WHERE alembic_version.version_num = 'a1';
