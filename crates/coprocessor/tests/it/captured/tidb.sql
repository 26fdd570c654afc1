-- The statements behind tidb.txt, one per line. record.py runs each on TiDB with tinykv and on TiDB
-- with its built-in store, and compares the results. A query with ORDER BY must fix the whole order.
CREATE DATABASE recorded
USE recorded
SET time_zone = '+00:00', tidb_enable_clustered_index = ON

-- Queries that give wrong results if a plan is read as TinySQL's.
CREATE TABLE people (id INT PRIMARY KEY, n INT, team INT, s VARCHAR(20), ci VARCHAR(20) COLLATE utf8mb4_general_ci, KEY s (s), KEY ci (ci))
INSERT INTO people VALUES (1, 5, 1, 'Grace ', 'Ada'), (2, 6, 2, 'Edsger', 'ADA '), (3, NULL, 3, 'grace', 'Barbara'), (4, NULL, 3, NULL, NULL), (5, NULL, 1, 'Grace', 'ädä')
SELECT /*+ AGG_TO_COP() */ SUM(n), AVG(n) FROM people
SELECT id FROM people USE INDEX () WHERE s = 'Grace'
SELECT id FROM people USE INDEX () WHERE ci = 'ada'
SELECT ci FROM people USE INDEX (ci) WHERE ci = 'ada'
SELECT s FROM people USE INDEX (s) WHERE s = 'Grace'
SET tidb_opt_derive_topn = ON
CREATE TABLE scores (team VARCHAR(8) COLLATE utf8mb4_general_ci, id INT, points INT, PRIMARY KEY (team, id))
INSERT INTO scores VALUES ('red', 1, 5), ('RED', 2, 9), ('blue', 3, 7), ('blue', 4, 1), ('blue', 5, 3), ('green', 6, 2)
SELECT id FROM (SELECT id, ROW_NUMBER() OVER (PARTITION BY team ORDER BY points DESC) AS r FROM scores) AS ranked WHERE r <= 1
SELECT id FROM (SELECT id, ROW_NUMBER() OVER (PARTITION BY team ORDER BY id) AS r FROM scores) AS ranked WHERE r <= 2
SELECT COUNT(*) FROM (SELECT ROW_NUMBER() OVER (PARTITION BY team) AS r FROM scores) AS ranked WHERE r <= 2
SET tidb_opt_derive_topn = OFF

-- Every type, in both row formats and with row checksums.
CREATE TABLE types (id INT PRIMARY KEY, i TINYINT, u BIGINT UNSIGNED, f FLOAT, r DOUBLE, d DECIMAL(30, 4), da DATE, dt DATETIME(6), ts TIMESTAMP(3) NULL, tm TIME(2), y YEAR, c CHAR(4), bl BLOB, b BIT(12), e ENUM('z', 'a', 'M') COLLATE utf8mb4_general_ci, st SET('y', 'b', 'x'), j JSON, v VECTOR)
SET tidb_row_format_version = 1
INSERT INTO types VALUES (1, -128, 18446744073709551615, 1.1, -2.5e100, -12345678901234567890.5, '2024-02-29', '9999-12-31 23:59:59.999999', '2021-10-31 00:30:00.125', '-838:59:59', 2155, 'ab', x'00ff', b'101000000001', 'z', 'y,x', '{"a": [1, 2.5, null]}', '[1, 2]')
INSERT INTO types (id) VALUES (2)
SET tidb_row_format_version = 2
INSERT INTO types VALUES (3, 127, 0, 0, 0.4, 0.0001, '1000-01-01', '2001-02-03 04:05:06.000007', '2021-10-31 01:15:00', '12:30:00.25', 1901, '', '', 0, 'a', '', '"7 up"', '[]')
INSERT INTO types VALUES (4, 0, 9223372036854775808, -3.25, 0, 0, '2024-02-29', '2001-02-03 04:05:06.000007', '1970-01-01 00:00:01', '00:00:00', 0, 'AB', 'text', 65, 'M', 'b', '0', '[1, 2, -0.5]')
SET GLOBAL tidb_enable_row_level_checksum = ON
INSERT INTO types VALUES (5, 7, 7, 1.1, 0.4, 99.99, '2024-03-01', '1000-01-01', '2038-01-19 03:14:07', '-00:00:01.5', 2024, 'ab', 'text', 65, 'a', 'y,b,x', '2.0', '[1, 2]'), (6, 7, 7, 2, 1e-300, -0.0001, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2', '[-1]')
SET GLOBAL tidb_enable_row_level_checksum = OFF
SELECT * FROM types
SELECT * FROM types ORDER BY id DESC LIMIT 2

-- Order, groups and aggregates of every type.
SELECT id FROM types ORDER BY u DESC, id LIMIT 2
SELECT id FROM types ORDER BY d, id LIMIT 3
SELECT id FROM types ORDER BY d DESC, id LIMIT 3
SELECT id FROM types ORDER BY da DESC, dt, id LIMIT 3
SELECT id FROM types ORDER BY tm, id LIMIT 4
SELECT id FROM types ORDER BY e DESC, id LIMIT 2
SELECT id FROM types ORDER BY b DESC, f, id LIMIT 2
SELECT id FROM types ORDER BY j DESC, d, id LIMIT 4
SELECT id FROM types ORDER BY v DESC, id LIMIT 3
SELECT /*+ AGG_TO_COP() */ COUNT(*), d, da, dt FROM types GROUP BY d, da, dt
SELECT /*+ AGG_TO_COP() */ COUNT(*), e, b, c FROM types GROUP BY e, b, c
SELECT /*+ AGG_TO_COP() */ COUNT(*), tm, y, f FROM types GROUP BY tm, y, f
SELECT /*+ AGG_TO_COP() */ COUNT(*), MIN(id) FROM types GROUP BY j
SELECT /*+ AGG_TO_COP() */ COUNT(*), v FROM types GROUP BY v
SELECT /*+ AGG_TO_COP() */ MIN(u), MAX(u), MIN(d), MAX(d), MIN(da), MAX(dt), MIN(tm), MAX(ts) FROM types
SELECT /*+ AGG_TO_COP() */ MIN(e), MAX(e), MIN(b), MAX(b), MIN(j), MAX(j), MIN(v), MAX(v), MAX(bl) FROM types
SELECT /*+ AGG_TO_COP() */ SUM(u), AVG(u), SUM(d), AVG(d), SUM(f), SUM(y), SUM(b), SUM(e) FROM types
SELECT /*+ AGG_TO_COP() */ SUM(da), SUM(dt), SUM(tm), SUM(j), SUM(c) FROM types
SELECT /*+ AGG_TO_COP() */ i, BIT_AND(u), BIT_OR(i), BIT_XOR(b), COUNT(j), SUM(d) FROM types GROUP BY i
SELECT /*+ AGG_TO_COP() */ SUM(d), MAX(dt), BIT_AND(u) FROM types WHERE i > 100 AND r < 0

-- Conditions, and the functions that the store evaluates.
SELECT id FROM types WHERE r
SELECT id FROM types WHERE d
SELECT id FROM types WHERE tm
SELECT id FROM types WHERE da
SELECT id FROM types WHERE j
SELECT id FROM types WHERE e
SELECT id FROM types WHERE e = 'm' OR e > 'y'
SELECT id FROM types WHERE e = 2 OR e IN (1, 9)
SELECT id FROM types WHERE e IN ('A', 'q') AND LENGTH(e) = 1
SELECT id FROM types WHERE IF(i, e, c) = 'A' OR IFNULL(e, 'none') = 'none'
SELECT id FROM types WHERE e + 1 = 3 OR e - 2 < 0
SELECT id FROM types WHERE b = 65 OR b > b'100000000000'
SELECT id FROM types WHERE b IN (0, 2561) AND b + 1 > 0
SELECT id FROM types WHERE u > i AND u <> -1 AND y IN (0, 2155)
SELECT id FROM types WHERE f > 1.1e0 AND NOT r IS NULL
SELECT id FROM types WHERE u - 1 > 0
SELECT id FROM types WHERE u + 1 > 0
SELECT id FROM types WHERE id > 3 AND u * -1 > 0
SELECT id FROM types WHERE 1e0 / r > 1
SET sql_mode = 'NO_UNSIGNED_SUBTRACTION'
SELECT id FROM types WHERE id > 4 AND u - 8 < 0
SET sql_mode = DEFAULT
SELECT id FROM types WHERE d > 1 AND dt < '2000-01-01' AND c LIKE 'a%'
SELECT /*+ AGG_TO_COP() */ COUNT(2.5), MAX(DATE '2020-01-02'), MIN(TIME '01:02:03'), MAX(TIMESTAMP '2020-01-02 03:04:05.6'), SUM(1.25), MAX(b'101') FROM types GROUP BY i
SET tidb_opt_projection_push_down = ON
SELECT i + 1, IFNULL(c, 'none'), ts, st FROM types WHERE id > 2
SELECT id, (SELECT COUNT(*) FROM types AS o WHERE o.e = t.e OR o.b = t.b + 1) FROM types AS t WHERE id IN (1, 3)

-- Time zones. In Berlin, the two timestamps of October 2021 change their order.
SET time_zone = 'Europe/Berlin'
SELECT id, ts FROM types ORDER BY ts DESC, id LIMIT 2
SELECT /*+ AGG_TO_COP() */ ts, MAX(ts), SUM(ts) FROM types GROUP BY ts
SET time_zone = '-03:30'
SELECT /*+ AGG_TO_COP() */ MIN(ts), MAX(ts), SUM(ts) FROM types WHERE id <> 4
SET time_zone = '+00:00'

-- Columns that are added after the rows.
CREATE TABLE grown (a INT, twice INT AS (a * 2))
INSERT INTO grown (a) VALUES (1), (2)
ALTER TABLE grown ADD d DECIMAL(6, 2) DEFAULT 1.5, ADD ts TIMESTAMP DEFAULT '2020-01-01 12:00:00', ADD tm TIME DEFAULT '1:02', ADD e ENUM('p', 'q') DEFAULT 'q', ADD b BIT(3) DEFAULT 5, ADD s VARCHAR(4) NOT NULL, ADD f FLOAT DEFAULT 0.1
INSERT INTO grown (a, d, e, s) VALUES (3, NULL, 'p', 'new')
SELECT *, _tidb_rowid FROM grown
SELECT /*+ AGG_TO_COP() */ e, SUM(d), MAX(ts), MIN(tm), MAX(b), SUM(f) FROM grown WHERE s = '' OR e = 'p' GROUP BY e

-- Indexes on every type, with integer handles.
CREATE TABLE keyed (id BIGINT UNSIGNED PRIMARY KEY, d DECIMAL(8, 2), ts TIMESTAMP NULL, tm TIME, e ENUM('z', 'a'), st SET('p', 'q'), b BIT(4), s VARCHAR(12), t TEXT, KEY many (d, ts, tm, e, st, b), UNIQUE KEY s (s), UNIQUE KEY d (d), KEY t (t(3)), KEY s_id (s, id))
INSERT INTO keyed VALUES (1, -1.5, '2020-01-01', '-1:00', 'a', 'p,q', 9, 'one  ', 'a  long text'), (18446744073709551615, 20, '2021-01-01', '2:00', 'z', '', 0, 'longer value', 'b'), (3, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL), (4, NULL, NULL, '3:00', 'a', 'q', 1, NULL, 'a')
SELECT id, d, ts, tm, e, st, b FROM keyed USE INDEX (many)
SELECT id FROM keyed USE INDEX (many) WHERE e = 'a' ORDER BY tm DESC LIMIT 1
SELECT id, s, LENGTH(s) FROM keyed USE INDEX (s) WHERE LENGTH(s) > 4 OR s IS NULL
SELECT id, s FROM keyed USE INDEX (s_id) ORDER BY s DESC, id DESC
SELECT id, d FROM keyed USE INDEX (d) WHERE d = 20 OR d IS NULL
SELECT id, t FROM keyed USE INDEX (t) WHERE t >= 'a' AND t < 'b'
SELECT id FROM keyed ORDER BY id DESC
SELECT id FROM keyed USE INDEX () WHERE id > 3 AND id < 4

-- Collations.
CREATE TABLE words (id INT PRIMARY KEY, bin VARBINARY(8), pad VARCHAR(8) COLLATE utf8mb4_bin, nopad VARCHAR(8) COLLATE utf8mb4_0900_bin, gen VARCHAR(8) COLLATE utf8mb4_general_ci, uni VARCHAR(8) COLLATE utf8mb4_unicode_ci, ai VARCHAR(8) COLLATE utf8mb4_0900_ai_ci, lat CHAR(8) COLLATE latin1_bin, KEY every (gen, bin, pad, nopad, uni, ai, lat))
INSERT INTO words SELECT id, w, w, w, w, w, w, LEFT(HEX(w), 3) FROM (SELECT 1 AS id, 'ss' AS w UNION ALL SELECT 2, 'ß' UNION ALL SELECT 3, 'SS ' UNION ALL SELECT 4, 'ss ' UNION ALL SELECT 5, 'ss\t' UNION ALL SELECT 6, 's' UNION ALL SELECT 7, '😀') AS w
SELECT * FROM words USE INDEX (every)
SELECT id FROM words USE INDEX () WHERE bin = 'ss' OR nopad = 'SS'
SELECT id FROM words USE INDEX () WHERE pad IN ('ss', 'x')
SELECT id FROM words USE INDEX () WHERE gen IN ('S', 'x') OR STRCMP(gen, '😁') = 0
SELECT id FROM words USE INDEX () WHERE uni = 'ss' AND ai <> 'ss'
SELECT id FROM words USE INDEX () WHERE pad = 'SS' COLLATE utf8mb4_general_ci
SELECT id FROM words USE INDEX () ORDER BY pad DESC, id LIMIT 4
SELECT id FROM words USE INDEX () ORDER BY uni, ai DESC, id LIMIT 4
SELECT /*+ AGG_TO_COP() */ COUNT(*), MIN(id) FROM words USE INDEX () GROUP BY uni
SELECT /*+ AGG_TO_COP() */ COUNT(*), MAX(pad), MIN(ai) FROM words USE INDEX () GROUP BY pad, gen
SELECT /*+ STREAM_AGG() AGG_TO_COP() */ COUNT(*), MAX(id) FROM words USE INDEX (every) GROUP BY gen

-- Clustered keys, and the indexes of their tables.
CREATE TABLE clustered (a VARCHAR(12), b CHAR(4), c DECIMAL(4, 1), d TIME, s VARCHAR(12) COLLATE utf8mb4_general_ci, p VARCHAR(12), n INT, PRIMARY KEY (a, b, c, d), KEY n (n), UNIQUE KEY s (s), UNIQUE KEY p (p, a))
INSERT INTO clustered VALUES ('key  ', 'x', 1.5, '1:00', 'Ada', 'pad ', 1), ('key', 'y', -2, '-2:00', 'Bob ', NULL, NULL), ('other', '', 0, '0:00', NULL, 'p', 1)
SELECT *, LENGTH(a) FROM clustered
SELECT c, d FROM clustered WHERE a = 'key' AND b > 'w' ORDER BY b DESC
SELECT a, b, c, d, n FROM clustered USE INDEX (n) WHERE LENGTH(a) = 5
SELECT a, b, c, d, s FROM clustered USE INDEX (s)
SELECT a, c, p FROM clustered USE INDEX (p)
SELECT * FROM clustered USE INDEX (n) WHERE n = 1
CREATE TABLE prefixed (a VARCHAR(12) COLLATE utf8mb4_general_ci, b VARBINARY(12), n INT, PRIMARY KEY (a(2), b(2)), UNIQUE KEY n (n))
INSERT INTO prefixed VALUES ('Alpha', 'first', 1), ('Beta', 'second', 2)
SELECT * FROM prefixed
SELECT * FROM prefixed USE INDEX (n) WHERE n > 0
CREATE TABLE tiny (k DECIMAL(2, 0) PRIMARY KEY, n INT, KEY n (n))
INSERT INTO tiny VALUES (1, 10), (2, 20)
SELECT /*+ AGG_TO_COP() */ SUM(n) FROM tiny WHERE k = 1 OR k > 1.5
SELECT k FROM tiny USE INDEX (n)
SELECT * FROM scores WHERE team = 'Red'

-- Partitions, and global indexes.
CREATE TABLE parts (a INT, b INT, s VARCHAR(8) COLLATE utf8mb4_general_ci, KEY b (b), UNIQUE KEY s (s) GLOBAL, KEY bs (b, s) GLOBAL) PARTITION BY HASH (a) PARTITIONS 2
INSERT INTO parts VALUES (1, 10, 'One'), (2, 20, 'Two'), (3, 10, NULL), (4, NULL, NULL)
CREATE TABLE clustered_parts (k VARCHAR(8), a INT, n INT, PRIMARY KEY (k, a), UNIQUE KEY n (n) GLOBAL) PARTITION BY HASH (a) PARTITIONS 2
INSERT INTO clustered_parts VALUES ('x ', 1, 7), ('y', 2, NULL), ('z', 2, 9)
-- Let one request scan several partitions, although the tables have no statistics.
SET tidb_opt_fix_control = '44262:ON'
SELECT * FROM parts
SELECT * FROM parts USE INDEX (b) WHERE b = 10
SELECT * FROM parts USE INDEX (s)
SELECT b, s FROM parts PARTITION (p1) USE INDEX (bs)
SELECT * FROM clustered_parts PARTITION (p0) USE INDEX (n)
BEGIN
INSERT INTO parts VALUES (5, 10, 'Five')
SELECT * FROM parts WHERE b < 20 FOR UPDATE
SELECT b FROM parts USE INDEX (b)
ROLLBACK

-- Multi-valued and partial indexes, and lookups that TiDB pushes down.
CREATE TABLE tagged (id INT PRIMARY KEY, j JSON, n INT, KEY numbers ((CAST(j->'$.n' AS UNSIGNED ARRAY))), KEY names ((CAST(j->'$.s' AS CHAR(8) ARRAY))), KEY large (n) WHERE n > 10, KEY n (n))
INSERT INTO tagged VALUES (1, '{"n": [1, 2], "s": ["a ", "B"]}', 5), (2, '{"n": [2, 3], "s": ["a"]}', 50), (3, '{"n": [], "s": []}', 60)
SELECT /*+ USE_INDEX_MERGE(tagged, numbers) */ id FROM tagged WHERE 2 MEMBER OF (j->'$.n')
SELECT /*+ USE_INDEX_MERGE(tagged, names) */ id FROM tagged WHERE JSON_OVERLAPS(j->'$.s', '["a ", "b"]')
SELECT id FROM tagged USE INDEX (large) WHERE n > 10
-- The splits separate the rows from the indexes, so the store leaves the lookups to TiDB.
SPLIT TABLE tagged BY (0)
SPLIT TABLE clustered INDEX n BY (0)
SELECT /*+ INDEX_LOOKUP_PUSHDOWN(tagged, n) */ * FROM tagged WHERE n > 5 AND j IS NOT NULL
SELECT /*+ INDEX_LOOKUP_PUSHDOWN(clustered, n) */ * FROM clustered WHERE n = 1 AND p <> 'p' LIMIT 5

-- Paging, with pages of 2, 4, 8 and more rows.
CREATE TABLE paged (id INT PRIMARY KEY, g INT, KEY g (g))
INSERT INTO paged WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 40) SELECT i, i % 7 FROM n
SET tidb_min_paging_size = 2
SELECT id FROM paged USE INDEX () ORDER BY id
SELECT id FROM paged USE INDEX () WHERE id < 4 OR id IN (10, 11, 12) OR id > 33 ORDER BY id DESC
SELECT id FROM paged USE INDEX (g) WHERE g > 4 ORDER BY g DESC, id DESC
SELECT /*+ HASH_AGG() AGG_TO_COP() */ g, SUM(id) FROM paged USE INDEX () GROUP BY g
SELECT /*+ STREAM_AGG() AGG_TO_COP() */ g, SUM(id) FROM paged USE INDEX (g) GROUP BY g
SELECT id FROM paged USE INDEX () ORDER BY g, id DESC LIMIT 5
SELECT id FROM paged USE INDEX () WHERE g = 3 ORDER BY id LIMIT 4
SET tidb_min_paging_size = DEFAULT

-- A table in several regions.
SPLIT TABLE paged BY (10), (20), (30)
SELECT /*+ AGG_TO_COP() */ SUM(g) FROM paged USE INDEX ()

-- TiDB compares each index with its table.
ADMIN CHECK TABLE keyed
ADMIN CHECK TABLE words
ADMIN CHECK TABLE clustered
ADMIN CHECK TABLE prefixed
ADMIN CHECK TABLE parts
ADMIN CHECK TABLE clustered_parts
