-- Lists the weights of all characters of the Basic Multilingual Plane in `gbk_chinese_ci`, as input
-- for `collation_tables.rs`. Each line has the form `4E2D;D321`.

-- CAST gives a string this collation and keeps its characters. CONVERT would replace the characters
-- that GBK lacks with question marks.
SET collation_connection = gbk_chinese_ci, cte_max_recursion_depth = 256;

WITH RECURSIVE bytes (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM bytes WHERE n < 255),
codes AS (
    SELECT LPAD(HEX(high.n * 256 + low.n), 4, '0') AS code FROM bytes high, bytes low
    WHERE high.n NOT BETWEEN 216 AND 223 -- Surrogates are not characters.
),
-- The full stop keeps a space from being trimmed as padding. Its weight is one byte.
sort_keys AS (
    SELECT code, WEIGHT_STRING(CAST(JSON_UNQUOTE(CONCAT('"\\u', code, '."')) AS CHAR)) AS sort_key
    FROM codes
)
SELECT CONCAT(code, ';', HEX(LEFT(sort_key, LENGTH(sort_key) - 1))) FROM sort_keys ORDER BY code;
