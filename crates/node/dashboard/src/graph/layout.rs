//! Lays out a layered graph from left to right, by Sugiyama's method.
//!
//! An edge that skips columns gets a slot in each of them, so that it passes between the boxes.
//! Barycenter sweeps then order the columns, and each slot moves as close to its neighbors as that
//! order allows. The result depends on the structure alone, so changing traffic moves nothing.

pub(super) const BOX_WIDTH: u32 = 190;
pub(super) const BOX_HEIGHT: u32 = 46;
/// The space between two columns, which holds the labels of edges.
const COLUMN_GAP: u32 = 80;
/// The least space between two slots of a column.
const ROW_GAP: u32 = 14;
/// The number of passes in each direction, for ordering and again for positioning.
const SWEEPS: usize = 4;

/// The positions of the boxes and edges, in the order of the input.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) width: u32,
    pub(super) height: u32,
    /// The top left corner of each box.
    pub(super) boxes: Vec<[u32; 2]>,
    /// The points that each edge passes through.
    pub(super) edges: Vec<Vec<[u32; 2]>>,
}

/// `columns` has the column of each box. Each edge must lead to a later column.
pub(super) fn layout(columns: &[usize], edges: &[[usize; 2]]) -> Layout {
    let mut grid = Grid::default();
    for &column in columns {
        grid.add_slot(column, BOX_HEIGHT);
    }
    let paths: Vec<Vec<usize>> = edges.iter().map(|edge| grid.add_edge(*edge)).collect();
    grid.order();
    grid.position();

    let corner = |slot: &Slot| [left_edge(slot.column), slot.top()];
    let points = |path: &Vec<usize>| {
        let sides = path.iter().flat_map(|&slot| {
            let slot = &grid.slots[slot];
            let (x, y) = (left_edge(slot.column), slot.top() + slot.height / 2);
            [[x, y], [x + BOX_WIDTH, y]]
        });
        sides.skip(1).take(2 * path.len() - 2).collect()
    };
    let bottoms = grid.slots.iter().map(|slot| slot.top() + slot.height);
    Layout {
        width: left_edge(grid.columns.len()).saturating_sub(COLUMN_GAP),
        height: bottoms.max().unwrap_or(0),
        boxes: grid.slots[..columns.len()].iter().map(corner).collect(),
        edges: paths.iter().map(points).collect(),
    }
}

pub(super) fn left_edge(column: usize) -> u32 {
    column as u32 * (BOX_WIDTH + COLUMN_GAP)
}

/// The place of a box, or of an edge that passes through a column.
struct Slot {
    column: usize,
    height: u32,
    /// Its position in the column's order.
    row: usize,
    /// The vertical position of its center.
    center: f64,
    /// Its neighbors in the previous and the next column.
    neighbors: [Vec<usize>; 2],
}

/// Indexes of [`Slot::neighbors`].
const LEFT: usize = 0;
const RIGHT: usize = 1;

impl Slot {
    fn top(&self) -> u32 {
        (self.center - f64::from(self.height / 2)) as u32
    }
}

#[derive(Default)]
struct Grid {
    slots: Vec<Slot>,
    /// The slots of each column, from top to bottom.
    columns: Vec<Vec<usize>>,
}

impl Grid {
    fn add_slot(&mut self, column: usize, height: u32) -> usize {
        if self.columns.len() <= column {
            self.columns.resize(column + 1, Vec::new());
        }
        self.slots.push(Slot {
            column,
            height,
            row: self.columns[column].len(),
            center: 0.0,
            neighbors: Default::default(),
        });
        self.columns[column].push(self.slots.len() - 1);
        self.slots.len() - 1
    }

    /// Returns the slots that the edge connects, including its ends.
    fn add_edge(&mut self, [from, to]: [usize; 2]) -> Vec<usize> {
        let between = self.slots[from].column + 1..self.slots[to].column;
        let mut path = vec![from];
        path.extend(between.map(|column| self.add_slot(column, 0)));
        path.push(to);
        for pair in path.windows(2) {
            self.slots[pair[0]].neighbors[RIGHT].push(pair[1]);
            self.slots[pair[1]].neighbors[LEFT].push(pair[0]);
        }
        path
    }

    /// The columns in the order of a sweep that looks at the neighbors on `side`.
    fn sweep(&self, side: usize) -> Vec<usize> {
        let columns = 0..self.columns.len();
        match side {
            LEFT => columns.collect(),
            _ => columns.rev().collect(),
        }
    }

    /// The mean of `value` over a slot's neighbors on one side.
    fn mean(&self, slot: usize, side: usize, value: impl Fn(&Slot) -> f64) -> Option<f64> {
        let neighbors = &self.slots[slot].neighbors[side];
        let sum: f64 = neighbors.iter().map(|it| value(&self.slots[*it])).sum();
        (!neighbors.is_empty()).then(|| sum / neighbors.len() as f64)
    }

    /// Keeps the first order with the fewest crossings, which is the input's if that has none.
    fn order(&mut self) {
        let (mut best, mut fewest) = (self.columns.clone(), self.crossings());
        for side in [LEFT, RIGHT].repeat(SWEEPS) {
            if fewest == 0 {
                break;
            }
            for column in self.sweep(side) {
                self.sort_column(column, side);
            }
            let crossings = self.crossings();
            if crossings < fewest {
                (best, fewest) = (self.columns.clone(), crossings);
            }
        }
        self.columns = best;
    }

    /// Sorts the slots that have neighbors on `side` by their mean row. The others stay in place.
    fn sort_column(&mut self, column: usize, side: usize) {
        let barycenter = |&slot: &usize| Some((self.mean(slot, side, |it| it.row as f64)?, slot));
        let mut movable: Vec<_> = self.columns[column].iter().filter_map(barycenter).collect();
        let rows: Vec<usize> = movable.iter().map(|it| self.slots[it.1].row).collect();
        movable.sort_by(|a, b| a.0.total_cmp(&b.0));
        for (row, (_, slot)) in rows.into_iter().zip(movable) {
            self.columns[column][row] = slot;
            self.slots[slot].row = row;
        }
    }

    fn crossings(&self) -> usize {
        let mut crossings = 0;
        for column in &self.columns {
            // The rows at which the edges of the slots above end, in ascending order.
            let mut above: Vec<usize> = Vec::new();
            for &slot in column {
                let ends = self.slots[slot].neighbors[RIGHT].iter();
                let ends = ends.map(|end| self.slots[*end].row);
                let not_below = |above: &[usize], row| above.partition_point(|it| *it <= row);
                for row in ends.clone() {
                    crossings += above.len() - not_below(&above, row);
                }
                for row in ends {
                    above.insert(not_below(&above, row), row);
                }
            }
        }
        crossings
    }

    fn position(&mut self) {
        for side in [LEFT, RIGHT].repeat(SWEEPS) {
            for column in self.sweep(side) {
                self.align_column(column, side);
            }
        }
        let tops = self.slots.iter();
        let tops = tops.map(|slot| slot.center - f64::from(slot.height / 2));
        let top = tops.fold(f64::INFINITY, f64::min);
        for slot in &mut self.slots {
            slot.center -= top;
        }
    }

    /// Moves the slots to the mean of their neighbors on `side`, with the least squared error that
    /// keeps their order and distance. This is an isotonic regression: slots that would overlap are
    /// pooled into a block that moves as one.
    fn align_column(&mut self, column: usize, side: usize) {
        /// Adjacent slots, and the sum of the shifts from their packed position that they want.
        struct Block {
            slots: usize,
            shifts: f64,
        }
        // Whole pixels keep the distances exact.
        let shift = |block: &Block| (block.shifts / block.slots as f64).round();
        let (mut packed, mut bottom) = (Vec::new(), 0);
        let mut blocks: Vec<Block> = Vec::new();
        for &slot in &self.columns[column] {
            let Slot { height, center, .. } = self.slots[slot];
            let packed_center = f64::from(bottom + height / 2);
            bottom += height + ROW_GAP;
            packed.push(packed_center);
            let wanted = self.mean(slot, side, |it| it.center).unwrap_or(center);
            let mut block = Block {
                slots: 1,
                shifts: wanted - packed_center,
            };
            while let Some(above) = blocks.pop_if(|above| shift(above) > shift(&block)) {
                block.slots += above.slots;
                block.shifts += above.shifts;
            }
            blocks.push(block);
        }
        let shifts = blocks.iter();
        let shifts = shifts.flat_map(|block| std::iter::repeat_n(shift(block), block.slots));
        for ((&slot, packed), shift) in self.columns[column].iter().zip(packed).zip(shifts) {
            self.slots[slot].center = packed + shift;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn crossings(layout: &Layout) -> usize {
        let segments = layout.edges.iter().flat_map(|points| points.windows(2));
        let segments: Vec<_> = segments.collect();
        let cross = |a: &[[u32; 2]], b: &[[u32; 2]]| {
            a[0][0] == b[0][0] && a[0][1] < b[0][1] && a[1][1] > b[1][1]
        };
        let crossed = |a: &&[[u32; 2]]| segments.iter().filter(|b| cross(a, b)).count();
        segments.iter().map(crossed).sum()
    }

    #[test]
    fn a_chain_is_a_straight_line() {
        let layout = layout(&[0, 1, 2], &[[0, 1], [1, 2]]);
        assert_eq!(layout.boxes, [[0, 0], [270, 0], [540, 0]]);
        assert_eq!(layout.edges[0], [[190, 23], [270, 23]]);
        assert_eq!((layout.width, layout.height), (730, 46));
    }

    #[test]
    fn a_parent_is_centered_on_its_children() {
        let layout = layout(&[0, 1, 1, 1], &[[0, 1], [0, 2], [0, 3]]);
        assert_eq!(layout.boxes, [[0, 60], [270, 0], [270, 60], [270, 120]]);
    }

    #[test]
    fn an_empty_graph_has_no_size() {
        assert_eq!(layout(&[], &[]), Layout::default());
    }

    proptest! {
        #[test]
        fn a_forest_has_no_crossings(parents in vec(any::<Index>(), 0..40)) {
            let (mut columns, mut edges) = (vec![0, 0, 0], Vec::new());
            for parent in parents {
                let parent = parent.index(columns.len());
                edges.push([parent, columns.len()]);
                columns.push(columns[parent] + 1);
            }
            prop_assert_eq!(crossings(&layout(&columns, &edges)), 0);
        }

        #[test]
        fn boxes_touch_neither_each_other_nor_passing_edges(
            columns in vec(0_usize..5, 1..20),
            ends in vec(any::<[Index; 2]>(), 0..40),
        ) {
            let edges = ends.iter().map(|ends| ends.map(|end| end.index(columns.len())));
            let edges: Vec<_> = edges.filter(|[from, to]| columns[*from] < columns[*to]).collect();
            let layout = layout(&columns, &edges);
            for (index, &[x, y]) in layout.boxes.iter().enumerate() {
                prop_assert!(x + BOX_WIDTH <= layout.width && y + BOX_HEIGHT <= layout.height);
                for other in layout.boxes[..index].iter().filter(|other| other[0] == x) {
                    prop_assert!(other[1].abs_diff(y) >= BOX_HEIGHT + ROW_GAP);
                }
                let passing = layout.edges.iter().flat_map(|it| &it[1..it.len() - 1]);
                for point in passing.filter(|point| point[0] == x) {
                    prop_assert!(!(y..=y + BOX_HEIGHT).contains(&point[1]));
                }
            }
        }
    }
}
